{{- if .Values.certManager.enabled }}
{{- $name := include "conclave.fullname" . }}
{{- $domain := include "conclave.domain" . }}
{{- range $port := list "client" "peer" }}
{{- with include "conclave.certificates" (list $ $port) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "conclave.metadata" (list $ (printf "-%s" $port) dict) | nindent 2 }}
spec:
  secretName: {{ . }}
  issuerRef:
    {{- toYaml $.Values.certManager.issuerRef | nindent 4 }}
  # A member uses the certificate of its peer port also to connect to other members.
  usages: [server auth, client auth]
  privateKey:
    rotationPolicy: Always
  dnsNames:
    - {{ printf "*.%s" $domain | quote }}
    {{- if eq $port "client" }}
    - {{ $name }}
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    - localhost
    {{- range $.Values.certManager.extraDnsNames }}
    - {{ quote . }}
    {{- end }}
    {{- else }}
    # A member may only connect from an address of its certificate. For the wildcard, the others
    # would have to look up the name of the address.
    {{- range $i := until (int $.Values.replicaCount) }}
    - {{ $name }}-{{ $i }}.{{ $domain }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
