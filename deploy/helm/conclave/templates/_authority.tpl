{{- /* Says which authority signs the certificates of the peer port: a value of
certManager.peerAuthority. The result is empty unless both ports use cert-manager.

Without the setting, an upgrade keeps the authority of the running members. Members work together
only if their steps are neighbours, so an upgrade must not skip a step. */ -}}
{{- define "conclave.peerAuthority" -}}
{{- $secret := include "conclave.certificates" (list . "peer") -}}
{{- if and .Values.certManager.enabled $secret (include "conclave.certificates" (list . "client")) -}}
{{- $running := dict -}}
{{- $former := "" -}}
{{- if .Release.IsUpgrade -}}
{{- $running = lookup "apps/v1" "StatefulSet" .Release.Namespace (include "conclave.fullname" .) -}}
{{- $usesSecret := dig "spec" dict $running | toJson | contains (quote $secret) -}}
{{- /* The service has the annotation, because operators delete the StatefulSet to enlarge volumes.
Older versions of the chart have written none. */ -}}
{{- $service := lookup "v1" "Service" .Release.Namespace (printf "%s-headless" (include "conclave.fullname" .)) -}}
{{- $former = dig "metadata" "annotations" "conclave/peer-authority" (ternary "shared" "" $usesSecret) $service -}}
{{- end -}}
{{- $isUnknown := and .Release.IsUpgrade (not $running) (not (.Values.certManager.peerIssuerRef).name) -}}
{{- $step := .Values.certManager.peerAuthority | default $former | default (ternary "shared" "separate" $isUnknown) -}}

{{- if and $former (ne $step $former) (ne (toString .Values.checkBeforeUpgrade) "false") -}}
{{- $steps := list "shared" "trust-both" "switch" "separate" -}}
{{- $numbers := dict "shared" 0 "trust-both" 1 "switch" 2 "separate" 3 -}}
{{- $from := get $numbers $former -}}
{{- $next := index $steps (add $from (ternary 1 -1 (gt (get $numbers $step) $from))) -}}
{{- if ne $step $next -}}
{{- fail (printf "the members would refuse each other after a change from %s to %s: first upgrade with certManager.peerAuthority=%s" $former $step $next) -}}
{{- else if ne (dig "status" "updatedReplicas" 0 $running | int) (dig "spec" "replicas" 0 $running | int) -}}
{{- fail (printf "some members have not restarted with certManager.peerAuthority=%s: wait until the last upgrade is complete, or undo it with `helm rollback`" $former) -}}
{{- end -}}
{{- end -}}
{{- $step -}}
{{- end -}}
{{- end -}}

{{- /* The issuer that only the members have. */ -}}
{{- define "conclave.peerIssuer" -}}
{{- if (.Values.certManager.peerIssuerRef).name -}}
{{- toYaml .Values.certManager.peerIssuerRef -}}
{{- else -}}
name: {{ include "conclave.fullname" . }}-peer
kind: Issuer
{{- end -}}
{{- end -}}
