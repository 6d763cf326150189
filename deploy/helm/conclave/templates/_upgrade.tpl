{{- /* Refuses an upgrade that could stop a second member. Before version 1.37, Kubernetes restarts
the pods of a parallel StatefulSet from the highest number down, and ignores the state of the lower
ones. If only the highest pods are down, it repairs them first, which is safe. */ -}}
{{- define "conclave.upgrade" -}}
{{- $isOn := ne (toString .Values.checkBeforeUpgrade) "false" -}}
{{- if and .Release.IsUpgrade $isOn (ne (toString (.Values.updateStrategy).type) "OnDelete") -}}
{{- $down := "" -}}
{{- range $number := until (int .Values.replicaCount) -}}
{{- $name := printf "%s-%d" (include "conclave.fullname" $) $number -}}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $name -}}
{{- $isReady := false -}}
{{- range dig "status" "conditions" list $pod -}}
{{- $isReady = or $isReady (and (eq (get . "type") "Ready") (eq (get . "status") "True")) -}}
{{- end -}}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) -}}
{{- $down = $name -}}
{{- else if $down -}}
{{- fail (printf "%s is not ready, and a restart of %s could cost the quorum: repair %s first, or set updateStrategy.type=OnDelete to restart no pod" $down $name $down) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
