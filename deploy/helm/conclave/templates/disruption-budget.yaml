{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
spec:
  {{- with include "conclave.text" .Values.pdb.maxUnavailable }}
  maxUnavailable: {{ . }}
  {{- else }}
  {{- with include "conclave.text" .Values.pdb.minAvailable }}
  minAvailable: {{ . }}
  {{- else }}
  maxUnavailable: {{ ternary 1 0 (ge (int .Values.replicaCount) 3) }}
  {{- end }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "conclave.selector" . | nindent 6 }}
{{- end }}
