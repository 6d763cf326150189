{{- /* http or https. The argument is auth.client or auth.peer. */ -}}
{{- define "conclave.scheme" -}}
{{ if .secureTransport }}https{{ else }}http{{ end }}
{{- end -}}

{{- /* The secret with the certificate of a port, or nothing if the port needs none. The argument is
a list: the context, and "client" or "peer". */ -}}
{{- define "conclave.certificates" -}}
{{- $context := index . 0 -}}
{{- $port := index . 1 -}}
{{- $auth := index $context.Values.auth $port -}}
{{- if and $auth.secureTransport (not $auth.useAutoTLS) -}}
{{- if $context.Values.certManager.enabled -}}
{{- printf "%s-%s-tls" (include "conclave.fullname" $context) $port -}}
{{- else -}}
{{- required (printf "auth.%s.secureTransport needs auth.%s.existingSecret, auth.%s.useAutoTLS or certManager.enabled" $port $port $port) $auth.existingSecret -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* The path of a file for TLS in a container. The argument is a list: the context, "client" or
"peer", and the file's name in a secret of cert-manager. */ -}}
{{- define "conclave.file" -}}
{{- $context := index . 0 -}}
{{- $port := index . 1 -}}
{{- $name := index . 2 -}}
{{- $auth := index $context.Values.auth $port -}}
{{- if not $context.Values.certManager.enabled -}}
{{- $name = index (dict "tls.crt" $auth.certFilename "tls.key" $auth.certKeyFilename "ca.crt" $auth.caFilename) $name -}}
{{- end -}}
{{- printf "/etc/conclave/%s/%s" $port $name -}}
{{- end -}}

{{- /* The settings of a member. They are variables with the prefix ETCD_, so that a variable with
the prefix CONCLAVE_ in extraEnvVars overrides them. */ -}}
{{- define "conclave.settings" -}}
{{- $client := include "conclave.scheme" .Values.auth.client -}}
{{- $peer := include "conclave.scheme" .Values.auth.peer -}}
{{- $domain := include "conclave.domain" . -}}
{{- $name := include "conclave.fullname" . -}}
{{- $ports := .Values.containerPorts -}}
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: ETCD_NAME
  value: $(POD_NAME)
- name: ETCD_DATA_DIR
  value: /var/lib/conclave/data
- name: ETCD_LISTEN_CLIENT_URLS
  value: {{ $client }}://0.0.0.0:{{ $ports.client }}
- name: ETCD_ADVERTISE_CLIENT_URLS
  value: {{ $client }}://$(POD_NAME).{{ $domain }}:{{ $ports.client }}
- name: ETCD_LISTEN_PEER_URLS
  value: {{ $peer }}://0.0.0.0:{{ $ports.peer }}
- name: ETCD_INITIAL_ADVERTISE_PEER_URLS
  value: {{ $peer }}://$(POD_NAME).{{ $domain }}:{{ $ports.peer }}
- name: ETCD_LISTEN_METRICS_URLS
  value: http://0.0.0.0:{{ $ports.metrics }}
- name: ETCD_INITIAL_CLUSTER
  value: {{ range $i := until (int .Values.replicaCount) }}{{ if $i }},{{ end }}{{ $name }}-{{ $i }}={{ $peer }}://{{ $name }}-{{ $i }}.{{ $domain }}:{{ $ports.peer }}{{ end }}
- name: ETCD_INITIAL_CLUSTER_STATE
  value: {{ .Values.initialClusterState }}
- name: ETCD_INITIAL_CLUSTER_TOKEN
  value: {{ include "conclave.text" .Values.initialClusterToken | quote }}
- name: ETCD_LOG_LEVEL
  value: {{ .Values.logLevel | quote }}
- name: ETCD_AUTH_TOKEN
  {{- with .Values.auth.token }}
  {{- if eq .type "jwt" }}
  value: jwt,sign-method={{ .signMethod }},priv-key=/etc/conclave/token/{{ .privateKey.filename }},ttl={{ .ttl }}
  {{- else }}
  value: {{ .type }}
  {{- end }}
  {{- end }}
{{- if .Values.autoCompactionRetention }}
- name: ETCD_AUTO_COMPACTION_MODE
  value: {{ default "periodic" .Values.autoCompactionMode }}
- name: ETCD_AUTO_COMPACTION_RETENTION
  value: {{ include "conclave.text" .Values.autoCompactionRetention | quote }}
{{- end }}
{{- range $port := list "client" "peer" }}
{{- $auth := index $.Values.auth $port }}
{{- $prefix := ternary "ETCD_PEER" "ETCD" (eq $port "peer") }}
{{- if include "conclave.certificates" (list $ $port) }}
- name: {{ $prefix }}_CERT_FILE
  value: {{ include "conclave.file" (list $ $port "tls.crt") }}
- name: {{ $prefix }}_KEY_FILE
  value: {{ include "conclave.file" (list $ $port "tls.key") }}
{{- if or (eq $port "peer") $auth.enableAuthentication }}
- name: {{ $prefix }}_CLIENT_CERT_AUTH
  value: "true"
- name: {{ $prefix }}_TRUSTED_CA_FILE
  {{- if and (eq $port "peer") (has (include "conclave.peerAuthority" $) (list "trust-both" "switch")) }}
  value: /etc/conclave/peer-authorities
  {{- else }}
  value: {{ include "conclave.file" (list $ $port "ca.crt") }}
  {{- end }}
{{- end }}
{{- else if $auth.secureTransport }}
- name: {{ $prefix }}_AUTO_TLS
  value: "true"
{{- end }}
{{- end }}
{{- /* cert-manager writes the root into `ca.crt`, also if the issuer is an intermediate. In the
earlier steps, some members still present a certificate of the other issuer. */}}
{{- if and (.Values.certManager.peerIssuerRef).name (eq (include "conclave.peerAuthority" .) "separate") }}
- name: CONCLAVE_PEER_ONLY_OWN_ISSUER
  value: "true"
{{- end }}
{{- with .Values.zoneLabel }}
- name: CONCLAVE_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['{{ . }}']
{{- end }}
{{- if .Values.rejoin }}
- name: CONCLAVE_REJOIN
  value: "true"
{{- end }}
{{- with .Values.backup }}
{{- if .enabled }}
- name: CONCLAVE_BACKUP_DIR
  # On a shared volume, each pod also sees the folders of the others. A restore needs them all.
  value: /var/lib/conclave-backup{{ if .existingClaim }}/$(POD_NAME){{ end }}
- name: CONCLAVE_BACKUP_INTERVAL
  value: {{ .interval | quote }}
- name: CONCLAVE_BACKUP_KEEP
  value: {{ int .keep | quote }}
{{- end }}
{{- end }}
{{- with (.Values.archive).recipient }}
- name: CONCLAVE_ARCHIVE_RECIPIENT
  value: {{ quote . }}
{{- end }}
{{- if (.Values.archive).url }}
{{- range $name, $value := pick .Values.archive "url" "interval" "keep" }}
- name: CONCLAVE_ARCHIVE_{{ upper $name }}
  value: {{ quote $value }}
{{- end }}
{{- end }}
{{- range .Values.extraEnvVars }}
- {{- omit . "value" | toYaml | nindent 2 }}
  {{- if hasKey . "value" }}
  value: {{ include "conclave.text" .value | quote }}
  {{- end }}
{{- end }}
{{- end -}}
