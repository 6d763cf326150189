{{- if .Values.auth.rbac.create }}
{{- $name := include "conclave.fullname" . }}
{{- $rbac := .Values.auth.rbac }}
{{- $certificates := include "conclave.certificates" (list . "client") }}
{{- if not $rbac.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
stringData:
  {{ $rbac.existingSecretPasswordKey | quote }}: {{ required "auth.rbac.create needs auth.rbac.rootPassword or auth.rbac.existingSecret" $rbac.rootPassword | include "conclave.text" | quote }}
---
{{- end }}
# Adds the user `root` and turns on authentication, unless it is on already.
apiVersion: batch/v1
kind: Job
metadata:
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "conclave.metadata" (list . "-users" $hook) | nindent 2 }}
spec:
  backoffLimit: 10
  template:
    metadata:
      labels:
        # The network policy lets pods with this label connect.
        {{ $name }}-client: "true"
    spec:
      # With OnFailure, Kubernetes would delete the log of a job that has failed.
      restartPolicy: Never
      {{- include "conclave.pod" . | nindent 6 }}
      containers:
        - name: users
          image: {{ $rbac.image | quote }}
          {{- if .Values.containerSecurityContext.enabled }}
          securityContext:
            {{- omit .Values.containerSecurityContext "enabled" | toYaml | nindent 12 }}
          {{- end }}
          {{- include "conclave.jobResources" . | nindent 10 }}
          env:
            - name: URL
              value: {{ include "conclave.scheme" .Values.auth.client }}://{{ $name }}.{{ .Release.Namespace }}.svc:{{ .Values.service.ports.client }}/v3/auth
            - name: PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ default $name $rbac.existingSecret | quote }}
                  key: {{ $rbac.existingSecretPasswordKey | quote }}
          command: [sh, -euc]
          args:
            - |
              {{- .Files.Get "files/add-root.sh" | nindent 14 }}
            - add-root
            {{- if $certificates }}
            # Older versions of curl refuse an equals sign between an option and its value.
            {{- if or .Values.certManager.enabled .Values.auth.client.caFilename }}
            - --cacert
            - {{ include "conclave.file" (list . "client" "ca.crt") }}
            {{- end }}
            {{- if .Values.auth.client.enableAuthentication }}
            - --cert
            - {{ include "conclave.file" (list . "client" "tls.crt") }}
            - --key
            - {{ include "conclave.file" (list . "client" "tls.key") }}
            {{- end }}
          volumeMounts:
            - name: certificates
              mountPath: /etc/conclave/client
              readOnly: true
            {{- else if .Values.auth.client.secureTransport }}
            # Nobody has signed the certificates of auth.client.useAutoTLS.
            - --insecure
            {{- end }}
      {{- if $certificates }}
      volumes:
        - name: certificates
          secret:
            secretName: {{ $certificates | quote }}
            defaultMode: 0440
      {{- end }}
{{- end }}
