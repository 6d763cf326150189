{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
spec:
  {{- with include "conclave.text" .Values.pdb.maxUnavailable }}
  maxUnavailable: {{ . }}
  {{- else }}
  minAvailable: {{ include "conclave.text" .Values.pdb.minAvailable }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "conclave.selector" . | nindent 6 }}
{{- end }}
