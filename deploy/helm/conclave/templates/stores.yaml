{{- /* During a restore, the job would create empty stores in place of the saved ones. */}}
{{- if and .Values.stores (not .Values.startFromSnapshot.enabled) }}
{{- $name := include "conclave.fullname" . }}
{{- $client := .Values.auth.client }}
{{- $rbac := .Values.auth.rbac }}
{{- $certificates := include "conclave.certificates" (list . "client") }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "conclave.metadata" (list . "-stores" dict) | nindent 2 }}
data:
  # JSON is valid YAML, and keeps the digits of large numbers.
  stores.yaml: |
    {{- dict "close-default" .Values.closeDefault "stores" .Values.stores | toPrettyJson | nindent 4 }}
---
# Creates and changes the stores. The weight lets this job run after the job that adds `root`.
apiVersion: batch/v1
kind: Job
metadata:
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-weight" "1" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- include "conclave.metadata" (list . "-stores" $hook) | nindent 2 }}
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
        - name: stores
          image: {{ include "conclave.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.containerSecurityContext.enabled }}
          securityContext:
            {{- omit .Values.containerSecurityContext "enabled" | toYaml | nindent 12 }}
          {{- end }}
          args: [store, apply, --file, /etc/conclave/stores/stores.yaml{{ if .Values.pruneStores }}, --prune{{ end }}]
          env:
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
          volumeMounts:
            - name: stores
              mountPath: /etc/conclave/stores
              readOnly: true
            {{- if $certificates }}
            - name: certificates
              mountPath: /etc/conclave/client
              readOnly: true
            {{- end }}
      volumes:
        - name: stores
          configMap:
            name: {{ $name }}-stores
        {{- if $certificates }}
        - name: certificates
          secret:
            secretName: {{ $certificates | quote }}
            defaultMode: 0440
        {{- end }}
{{- end }}
