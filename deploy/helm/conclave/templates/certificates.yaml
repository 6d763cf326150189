{{- if .Values.certManager.enabled }}
{{- $name := include "conclave.fullname" . }}
{{- $domain := include "conclave.domain" . }}
{{- $step := include "conclave.peerAuthority" . }}
{{- $common := toYaml .Values.certManager.issuerRef }}
{{- $own := include "conclave.peerIssuer" . }}
{{- $issuers := dict }}
{{- if include "conclave.certificates" (list . "client") }}
{{- $_ := set $issuers "client" $common }}
{{- end }}
{{- if include "conclave.certificates" (list . "peer") }}
{{- $_ := set $issuers "peer" (ternary $own $common (has $step (list "switch" "separate"))) }}
{{- end }}
{{- /* During the change, this certificate provides the new authority. */}}
{{- if has $step (list "trust-both" "switch") }}
{{- $_ := set $issuers "peer-next" $own }}
{{- end }}
{{- range $port, $issuer := $issuers }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "conclave.metadata" (list $ (printf "-%s" $port) dict) | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $port }}-tls
  issuerRef:
    {{- $issuer | nindent 4 }}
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
{{- if and $step (ne $step "shared") (not (.Values.certManager.peerIssuerRef).name) }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "conclave.metadata" (list . "-peer-ca" dict) | nindent 2 }}
spec:
  selfSigned: {}
---
# The authority of the members.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "conclave.metadata" (list . "-peer-ca" dict) | nindent 2 }}
spec:
  secretName: {{ $name }}-peer-ca
  issuerRef:
    name: {{ $name }}-peer-ca
    kind: Issuer
  isCA: true
  commonName: {{ $name }}-peer-ca
  duration: 87600h
  # The members get a renewed authority at different times. With the same key, they still accept
  # each other.
  privateKey:
    rotationPolicy: Never
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "conclave.metadata" (list . "-peer" dict) | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-peer-ca
{{- end }}
{{- end }}
