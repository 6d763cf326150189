{{- /* What the pods of the members and the pod of the job have in common. */ -}}
{{- define "conclave.pod" -}}
automountServiceAccountToken: false
# Otherwise a service with the name `conclave` or `etcd` adds variables that look like
# settings.
enableServiceLinks: false
{{- with .Values.serviceAccount.name }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- if .Values.podSecurityContext.enabled }}
securityContext:
  {{- omit .Values.podSecurityContext "enabled" | toYaml | nindent 2 }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* A container with the program and the settings of a member. */ -}}
{{- define "conclave.container" -}}
image: {{ include "conclave.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- if .Values.containerSecurityContext.enabled }}
securityContext:
  {{- omit .Values.containerSecurityContext "enabled" | toYaml | nindent 2 }}
{{- end }}
env:
  {{- include "conclave.settings" . | nindent 2 }}
{{- end -}}
