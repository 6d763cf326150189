{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "conclave.metadata" (list $ "" dict) | nindent 2 }}
    {{- with .additionalLabels }}
    {{- include "conclave.texts" . | nindent 4 }}
    {{- end }}
  {{- with .namespace }}
  namespace: {{ quote . }}
  {{- end }}
spec:
  jobLabel: app.kubernetes.io/component
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace | quote }}]
  selector:
    matchLabels:
      {{- include "conclave.selector" $ | nindent 6 }}
      app.kubernetes.io/component: etcd
  endpoints:
    - port: metrics
      interval: {{ .interval | quote }}
      {{- with .scrapeTimeout }}
      scrapeTimeout: {{ quote . }}
      {{- end }}
      relabelings:
        # The name of a pod is easier to read than its address, and stays the same.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        {{- with .relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "conclave.metadata" (list $ "" dict) | nindent 2 }}
    {{- with .additionalLabels }}
    {{- include "conclave.texts" . | nindent 4 }}
    {{- end }}
  {{- with .namespace }}
  namespace: {{ quote . }}
  {{- end }}
spec:
  {{- $.Files.Get "files/alerts.yaml" | nindent 2 }}
    {{- if $.Values.metrics.serviceMonitor.enabled }}
    {{- $name := include "conclave.fullname" $ }}
    - name: {{ $name }}-targets
      rules:
        # Prometheus has no target for a pod that is Pending or gone.
        - alert: ConclaveClusterMissing
          expr: absent(conclave_build_info{namespace={{ quote $.Release.Namespace }},service="{{ $name }}-headless"})
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: Prometheus reaches no member.
            description: Check the pods of {{ $name }}. If they run, check that networkPolicy.metricsFrom admits Prometheus.
    {{- end }}
    {{- with .rules }}
    - name: {{ include "conclave.fullname" $ }}
      rules:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "conclave.metadata" (list $ "-dashboard" dict) | nindent 2 }}
    {{- include "conclave.texts" .labels | nindent 4 }}
data:
  conclave.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
