{{- /* A setting that can be a number, as text. Helm reads the numbers of a file as floating-point
numbers, and would print a million as 1e+06. */ -}}
{{- define "conclave.text" -}}
{{- if kindIs "string" . -}}
{{- . -}}
{{- else if and (kindIs "float64" .) (ge . 9007199254740992.0) -}}
{{- fail "Helm rounds numbers with 16 or more digits: put such numbers in quotes" -}}
{{- else if not (kindIs "invalid" .) -}}
{{- toJson . -}}
{{- end -}}
{{- end -}}

{{- /* Labels or annotations. Kubernetes accepts only text as their values. */ -}}
{{- define "conclave.texts" -}}
{{- range $name, $value := . -}}
{{ quote $name }}: {{ include "conclave.text" $value | quote }}
{{ end -}}
{{- end -}}

{{- /* The name of the StatefulSet, and the prefix of all other names. The name of a pod ends with
its number and must have at most 63 characters. In a subchart, .Chart.Name is the alias, which can
have characters that Kubernetes refuses. */ -}}
{{- define "conclave.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride | lower | replace "_" "-" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" -}}
{{- else if contains $name .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- /* The domain below which each pod has its own name. */ -}}
{{- define "conclave.domain" -}}
{{- printf "%s-headless.%s.svc.%s" (include "conclave.fullname" .) .Release.Namespace .Values.clusterDomain -}}
{{- end -}}

{{- /* The labels that select the pods. They never change. */ -}}
{{- define "conclave.selector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "conclave.labels" -}}
{{ include "conclave.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- with .Values.commonLabels }}
{{- include "conclave.texts" . | nindent 0 }}
{{- end }}
{{- end -}}

{{- /* The metadata of an object. The argument is a list: the context, what follows the full name,
and annotations. The labels are last, so that the caller can add some. */ -}}
{{- define "conclave.metadata" -}}
{{- $context := index . 0 -}}
{{- $annotations := index . 2 -}}
name: {{ print (include "conclave.fullname" $context) (index . 1) | quote }}
{{- if or $context.Values.commonAnnotations $annotations }}
annotations:
  {{- with $context.Values.commonAnnotations }}
  {{- include "conclave.texts" . | nindent 2 }}
  {{- end }}
  {{- with $annotations }}
  {{- include "conclave.texts" . | nindent 2 }}
  {{- end }}
{{- end }}
labels:
  {{- include "conclave.labels" $context | nindent 2 }}
{{- end -}}

{{- define "conclave.image" -}}
{{- with .Values.image.registry }}{{ . }}/{{ end -}}
{{- .Values.image.repository -}}
{{- if .Values.image.digest }}@{{ .Values.image.digest }}{{ else }}:{{ include "conclave.text" .Values.image.tag | default .Chart.AppVersion }}{{ end -}}
{{- end -}}
