{{- /* A snapshot can have users whose passwords the chart does not know. */}}
{{- if and .Values.raiseFeatureLevel (not .Values.startFromSnapshot.enabled) }}
{{- $name := include "conclave.fullname" . }}
{{- $certificates := include "conclave.certificates" (list . "client") }}
# Turns on all features of a new cluster. An upgrade does not run this job, and keeps the way back.
apiVersion: batch/v1
kind: Job
metadata:
  {{- $hook := dict "helm.sh/hook" "post-install" "helm.sh/hook-weight" "1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "conclave.metadata" (list . "-level" $hook) | nindent 2 }}
spec:
  backoffLimit: 10
  template:
    metadata:
      labels:
        # The network policy lets pods with this label connect.
        {{ $name }}-client: "true"
    spec:
      restartPolicy: Never
      {{- include "conclave.pod" . | nindent 6 }}
      containers:
        - name: level
          image: {{ include "conclave.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.containerSecurityContext.enabled }}
          securityContext:
            {{- omit .Values.containerSecurityContext "enabled" | toYaml | nindent 12 }}
          {{- end }}
          args: [upgrade, finish]
          env:
            {{- include "conclave.administrator" . | nindent 12 }}
      {{- if $certificates }}
          volumeMounts:
            - name: certificates
              mountPath: /etc/conclave/client
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: {{ $certificates | quote }}
            defaultMode: 0440
      {{- end }}
{{- end }}
