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

{{- /* A ResourceQuota refuses a container without requests and limits. `helm upgrade --reuse-values`
leaves out the setting if the installed chart did not have it. */ -}}
{{- define "conclave.jobResources" -}}
{{- with (.Values.jobs).resources -}}
resources:
  {{- toYaml . | nindent 2 }}
{{- end -}}
{{- end -}}

{{- /* The variables with which a job runs a command as the administrator. */ -}}
{{- define "conclave.administrator" -}}
{{- $name := include "conclave.fullname" . -}}
{{- $client := .Values.auth.client -}}
{{- $rbac := .Values.auth.rbac -}}
{{- $certificates := include "conclave.certificates" (list . "client") -}}
- name: ETCDCTL_ENDPOINTS
  value: {{ include "conclave.scheme" $client }}://{{ $name }}.{{ .Release.Namespace }}.svc:{{ .Values.service.ports.client }}
{{- if $rbac.create }}
- name: ETCDCTL_USER
  value: root
- name: ETCDCTL_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ default $name $rbac.existingSecret | quote }}
      key: {{ $rbac.existingSecretPasswordKey | quote }}
{{- end }}
{{- if and $certificates (or .Values.certManager.enabled $client.caFilename) }}
- name: ETCDCTL_CACERT
  value: {{ include "conclave.file" (list . "client" "ca.crt") }}
{{- else if $client.useAutoTLS }}
# Nobody has signed these certificates.
- name: ETCDCTL_INSECURE_SKIP_TLS_VERIFY
  value: "true"
{{- end }}
{{- if $client.enableAuthentication }}
- name: ETCDCTL_CERT
  value: {{ include "conclave.file" (list . "client" "tls.crt") }}
- name: ETCDCTL_KEY
  value: {{ include "conclave.file" (list . "client" "tls.key") }}
{{- end }}
{{- end -}}
