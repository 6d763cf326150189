{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "conclave.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Without certificates, anyone who reaches the peer port can change all data.
    - ports:
        - port: peer
      from:
        - podSelector:
            matchLabels:
              {{- include "conclave.selector" . | nindent 14 }}
    - ports:
        - port: client
      {{- if not .Values.networkPolicy.allowExternal }}
      from:
        - podSelector:
            matchLabels:
              {{ include "conclave.fullname" . }}-client: "true"
        - podSelector:
            matchLabels:
              {{- include "conclave.selector" . | nindent 14 }}
      {{- end }}
    # The metrics name all stores, and need no credentials. A policy does not block the probes.
    - ports:
        - port: metrics
      from:
        {{- with .Values.networkPolicy.metricsFrom }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - namespaceSelector:
            matchExpressions:
              - key: kubernetes.io/metadata.name
                operator: In
                values: {{ list $.Release.Namespace "monitoring" $.Values.metrics.serviceMonitor.namespace | compact | uniq | toJson }}
        {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
