{{- include "conclave.checks" . -}}
{{- include "conclave.upgrade" . -}}
{{- /* `helm upgrade --reuse-values` leaves out settings that the installed chart did not have. */ -}}
{{- $restore := default (dict "enabled" false) .Values.startFromSnapshot -}}
{{- $name := include "conclave.fullname" . -}}
{{- $step := include "conclave.peerAuthority" . -}}
{{- $trustsBoth := has $step (list "trust-both" "switch") -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
spec:
  serviceName: {{ $name }}-headless
  replicas: {{ .Values.replicaCount }}
  {{- with .Values.minReadySeconds }}
  minReadySeconds: {{ int . }}
  {{- end }}
  # The members of a new cluster wait for each other, so all pods must start together.
  podManagementPolicy: Parallel
  updateStrategy:
    {{- toYaml .Values.updateStrategy | nindent 4 }}
  {{- with .Values.persistentVolumeClaimRetentionPolicy }}
  {{- if .enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenScaled: {{ .whenScaled }}
    whenDeleted: {{ .whenDeleted }}
  {{- end }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "conclave.selector" . | nindent 6 }}
  template:
    metadata:
      # Labels that change with each version of the chart would restart the members.
      labels:
        {{- include "conclave.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- include "conclave.texts" . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- include "conclave.texts" . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "conclave.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.affinity }}
      affinity:
        {{- toYaml .Values.affinity | nindent 8 }}
      {{- else if eq .Values.podAntiAffinityPreset "hard" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "conclave.selector" . | nindent 18 }}
      {{- else if eq .Values.podAntiAffinityPreset "soft" }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "conclave.selector" . | nindent 20 }}
      {{- end }}
      {{- if or .Values.initContainers $restore.enabled }}
      initContainers:
        {{- with .Values.initContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if $restore.enabled }}
        - name: restore
          {{- include "conclave.container" . | nindent 10 }}
          args:
            - snapshot
            - restore
            - {{ printf "/snapshots/%s" $restore.snapshotFilename | quote }}
            {{- /* The command refuses a repeated flag, so `extraArgs` replaces these. */}}
            {{- range $flag := list "name" "data-dir" "initial-cluster" "initial-cluster-token" "initial-advertise-peer-urls" }}
            {{- if not (regexMatch (printf "(^| )--%s[= ]" $flag) (join " " $restore.extraArgs)) }}
            - --{{ $flag }}=$(ETCD_{{ $flag | upper | replace "-" "_" }})
            {{- end }}
            {{- end }}
            {{- range $restore.extraArgs }}
            - {{ include "conclave.text" . | quote }}
            {{- end }}
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/conclave
            - name: snapshots
              mountPath: /snapshots
              readOnly: true
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- end }}
      {{- end }}
      containers:
        - name: conclave
          {{- include "conclave.container" . | nindent 10 }}
          {{- $secrets := compact (list (.Values.archive).existingSecret .Values.extraEnvVarsSecret) }}
          {{- if or .Values.extraEnvVarsCM $secrets }}
          envFrom:
            {{- with .Values.extraEnvVarsCM }}
            - configMapRef:
                name: {{ quote . }}
            {{- end }}
            {{- range $secrets }}
            - secretRef:
                name: {{ quote . }}
            {{- end }}
          {{- end }}
          ports:
            - name: client
              containerPort: {{ .Values.containerPorts.client }}
            - name: peer
              containerPort: {{ .Values.containerPorts.peer }}
            - name: metrics
              containerPort: {{ .Values.containerPorts.metrics }}
          {{- if .Values.startupProbe.enabled }}
          startupProbe:
            httpGet:
              path: /livez
              port: metrics
            {{- omit .Values.startupProbe "enabled" | toYaml | nindent 12 }}
          {{- end }}
          {{- if .Values.livenessProbe.enabled }}
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            {{- omit .Values.livenessProbe "enabled" | toYaml | nindent 12 }}
          {{- end }}
          {{- if .Values.readinessProbe.enabled }}
          readinessProbe:
            httpGet:
              # Also fails while the pod is sick, or while the next pod of a rollout must not stop.
              path: /readyz?rollout
              port: metrics
            {{- omit .Values.readinessProbe "enabled" | toYaml | nindent 12 }}
          {{- end }}
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/conclave
            {{- $hasTmp := false }}
            {{- range $mount := .Values.extraVolumeMounts }}
            {{- $hasTmp = or $hasTmp (eq (clean (get $mount "mountPath")) "/tmp") }}
            {{- end }}
            {{- if not $hasTmp }}
            # For the commands that an operator runs in the pod, such as `conclave archive`.
            - name: conclave-tmp
              mountPath: /tmp
            {{- end }}
            {{- if .Values.backup.enabled }}
            - name: backup
              mountPath: /var/lib/conclave-backup
            {{- end }}
            {{- if $restore.enabled }}
            - name: snapshots
              mountPath: /snapshots
              readOnly: true
            {{- end }}
            {{- range $port := list "client" "peer" }}
            {{- if include "conclave.certificates" (list $ $port) }}
            - name: {{ $port }}-certificates
              mountPath: /etc/conclave/{{ $port }}
              readOnly: true
            {{- end }}
            {{- end }}
            {{- if $trustsBoth }}
            - name: peer-authorities
              mountPath: /etc/conclave/peer-authorities
              readOnly: true
            {{- end }}
            {{- if eq .Values.auth.token.type "jwt" }}
            - name: token-key
              mountPath: /etc/conclave/token
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: conclave-tmp
          emptyDir: {}
        {{- range $port := list "client" "peer" }}
        {{- with include "conclave.certificates" (list $ $port) }}
        - name: {{ $port }}-certificates
          secret:
            {{- $isNext := and (eq $port "peer") (eq $step "switch") }}
            secretName: {{ ternary (printf "%s-peer-next-tls" $name) . $isNext | quote }}
            defaultMode: 0440
        {{- end }}
        {{- end }}
        {{- if $trustsBoth }}
        - name: peer-authorities
          projected:
            sources:
              - secret:
                  name: {{ $name }}-client-tls
                  items: [{key: ca.crt, path: shared.crt}]
              - secret:
                  name: {{ $name }}-peer-next-tls
                  items: [{key: ca.crt, path: separate.crt}]
        {{- end }}
        {{- if eq .Values.auth.token.type "jwt" }}
        - name: token-key
          secret:
            secretName: {{ required "auth.token.type=jwt needs auth.token.privateKey.existingSecret" .Values.auth.token.privateKey.existingSecret | quote }}
            defaultMode: 0440
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- if and .Values.backup.enabled .Values.backup.existingClaim }}
        - name: backup
          persistentVolumeClaim:
            claimName: {{ .Values.backup.existingClaim | quote }}
        {{- end }}
        {{- if $restore.enabled }}
        - name: snapshots
          persistentVolumeClaim:
            claimName: {{ $restore.existingClaim | quote }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    {{- if .Values.persistence.enabled }}
    {{- include "conclave.claim" (list "data" .Values.persistence) | nindent 4 }}
    {{- end }}
    {{- if and .Values.backup.enabled (not .Values.backup.existingClaim) }}
    {{- include "conclave.claim" (list "backup" .Values.backup) | nindent 4 }}
    {{- end }}
