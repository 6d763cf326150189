{{- /* Says whether a pod is `ready`, `running` without being ready, `down` or `missing`. The
argument is a list: the context, and the pod's name. */ -}}
{{- define "conclave.podState" -}}
{{- $name := index . 1 -}}
{{- $ = index . 0 -}}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $name | default dict -}}
{{- $state := ternary "missing" "down" (empty $pod) -}}
{{- if not (dig "metadata" "deletionTimestamp" "" $pod) -}}
{{- range dig "status" "containerStatuses" list $pod -}}
{{- /* A removed member exits with the code 4, and Kubernetes starts it again and again. */ -}}
{{- $wasRemoved := eq (dig "lastState" "terminated" "exitCode" 0 . | int) 4 -}}
{{- if and (eq (get . "name") "conclave") (dig "state" "running" "" .) (not $wasRemoved) -}}
{{- $state = "running" -}}
{{- end -}}
{{- end -}}
{{- range dig "status" "conditions" list $pod -}}
{{- if and (eq (get . "type") "Ready") (eq (get . "status") "True") -}}
{{- $state = "ready" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $state -}}
{{- end -}}

{{- /* Refuses an upgrade that could cost a store its quorum. */ -}}
{{- define "conclave.upgrade" -}}
{{- if and .Release.IsUpgrade (ne (toString .Values.checkBeforeUpgrade) "false") -}}
{{- $prefix := include "conclave.fullname" . -}}
{{- $count := int .Values.replicaCount -}}

{{- /* A lower replicaCount deletes pods at once, with the replicas that they have. A removed member
has given its replicas away, and has stopped. A cluster has at most 64 members. */ -}}
{{- $member := "" -}}
{{- $missing := 0 -}}
{{- range $number := untilStep $count 64 1 -}}
{{- /* One pod can be missing while Kubernetes creates it again. */ -}}
{{- if lt $missing 2 -}}
{{- $name := printf "%s-%d" $prefix $number -}}
{{- $state := include "conclave.podState" (list $ $name) -}}
{{- if has $state (list "ready" "running") -}}
{{- $member = $name -}}
{{- else if eq $state "missing" -}}
{{- $missing = add1 $missing -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if $member -}}
{{- fail (printf "%s is still a member, and replicaCount=%d would take its replicas away: run `etcdctl member remove` for it, and wait until it has stopped" $member $count) -}}
{{- end -}}

{{- /* Before version 1.37, Kubernetes restarts the pods of a parallel StatefulSet from the highest
number down, and ignores the state of the lower ones. If only the highest pods are down, it repairs
them first, which is safe. A sick pod is not ready either. */ -}}
{{- if ne (toString (.Values.updateStrategy).type) "OnDelete" -}}
{{- $down := "" -}}
{{- range $number := until $count -}}
{{- $name := printf "%s-%d" $prefix $number -}}
{{- if ne (include "conclave.podState" (list $ $name)) "ready" -}}
{{- $down = $name -}}
{{- else if $down -}}
{{- fail (printf "%s is not ready, and a restart of %s could cost the quorum: repair %s first, or set updateStrategy.type=OnDelete to restart no pod" $down $name $down) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
