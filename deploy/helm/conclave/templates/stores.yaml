{{- /* During a restore, the job would create empty stores in place of the saved ones. */}}
{{- if and .Values.stores (not .Values.startFromSnapshot.enabled) }}
{{- $name := include "conclave.fullname" . }}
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
# Creates and changes the stores. The weight lets this job run after the other jobs.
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
          {{- include "conclave.jobResources" . | nindent 10 }}
          args:
            - store
            - apply
            - --file
            - /etc/conclave/stores/stores.yaml
            {{- if .Values.pruneStores }}
            - --prune
            {{- end }}
            {{- with .Values.giveUpStores }}
            - --give-up
            - {{ join "," . | quote }}
            {{- end }}
          env:
            {{- include "conclave.administrator" . | nindent 12 }}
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
