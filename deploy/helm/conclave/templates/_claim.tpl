{{- /* A volume for each pod. The argument is a list: its name, and persistence or backup. */ -}}
{{- define "conclave.claim" -}}
{{- $volume := index . 1 -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    name: {{ index . 0 }}
    {{- with $volume.annotations }}
    annotations:
      {{- include "conclave.texts" . | nindent 6 }}
    {{- end }}
  spec:
    accessModes:
      {{- toYaml $volume.accessModes | nindent 6 }}
    {{- with $volume.storageClass }}
    # As in other charts, "-" turns off dynamic provisioning.
    storageClassName: {{ if eq . "-" }}""{{ else }}{{ quote . }}{{ end }}
    {{- end }}
    resources:
      requests:
        storage: {{ include "conclave.text" $volume.size | quote }}
{{- end -}}
