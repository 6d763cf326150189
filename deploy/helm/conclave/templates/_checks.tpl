{{- /* Refuses settings that would have no effect because of other settings. Otherwise the cluster
would have less protection than the operator expects. */ -}}
{{- define "conclave.checks" -}}
{{- include "conclave.disruptions" . -}}
{{- if and (hasKey .Values "enabled") (not .Values.enabled) -}}
{{- fail (printf "enabled=false needs `condition: %s.enabled` in the dependencies of a parent chart" .Chart.Name) -}}
{{- end -}}

{{- $client := .Values.auth.client -}}
{{- if and $client.enableAuthentication (not $client.secureTransport) -}}
{{- fail "auth.client.enableAuthentication needs auth.client.secureTransport" -}}
{{- end -}}
{{- if and $client.enableAuthentication $client.useAutoTLS -}}
{{- fail "auth.client.enableAuthentication needs a certificate authority: replace auth.client.useAutoTLS with auth.client.existingSecret or certManager.enabled" -}}
{{- end -}}

{{- range $port := list "client" "peer" -}}
{{- $auth := index $.Values.auth $port -}}
{{- range $source := list "useAutoTLS" "existingSecret" -}}
{{- if and (index $auth $source) (not $auth.secureTransport) -}}
{{- fail (printf "auth.%s.%s needs auth.%s.secureTransport" $port $source $port) -}}
{{- end -}}
{{- end -}}
{{- if $auth.existingSecret -}}
{{- if $auth.useAutoTLS -}}
{{- fail (printf "set only one of auth.%s.existingSecret and auth.%s.useAutoTLS" $port $port) -}}
{{- else if $.Values.certManager.enabled -}}
{{- fail (printf "set only one of auth.%s.existingSecret and certManager.enabled" $port) -}}
{{- else if and (not $auth.caFilename) (or (eq $port "peer") $client.enableAuthentication) -}}
{{- fail (printf "the members need auth.%s.caFilename to check certificates" $port) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- with .Values.certManager -}}
{{- $forClients := include "conclave.certificates" (list $ "client") -}}
{{- if and .enabled (not (or $forClients (include "conclave.certificates" (list $ "peer")))) -}}
{{- fail "certManager.enabled needs auth.client.secureTransport or auth.peer.secureTransport, without useAutoTLS" -}}
{{- else if and .enabled (not .issuerRef.name) -}}
{{- fail "certManager.enabled needs certManager.issuerRef.name" -}}
{{- else if and .extraDnsNames (not (and .enabled $forClients)) -}}
{{- fail "certManager.extraDnsNames needs certManager.enabled and auth.client.secureTransport, without useAutoTLS" -}}
{{- end -}}
{{- $step := include "conclave.peerAuthority" $ -}}
{{- $issuer := default dict .peerIssuerRef -}}
{{- if and (or .peerAuthority $issuer.name) (not $step) -}}
{{- fail "certManager.peerAuthority and certManager.peerIssuerRef need certificates from cert-manager for both ports" -}}
{{- else if and $issuer.name (eq $step "shared") -}}
{{- fail "certManager.peerIssuerRef has no effect while the ports share an authority: set certManager.peerAuthority=trust-both, and follow the steps in README.md" -}}
{{- else if and $issuer.name (eq $issuer.name .issuerRef.name) (eq (default "Issuer" $issuer.kind) (default "Issuer" .issuerRef.kind)) -}}
{{- fail "certManager.peerIssuerRef must differ from certManager.issuerRef: remove it, and the chart makes an authority" -}}
{{- end -}}
{{- end -}}

{{- with .Values.auth -}}
{{- if and (or .rbac.rootPassword .rbac.existingSecret) (not .rbac.create) -}}
{{- fail "auth.rbac.rootPassword and auth.rbac.existingSecret need auth.rbac.create" -}}
{{- else if and .token.privateKey.existingSecret (ne .token.type "jwt") -}}
{{- fail "auth.token.privateKey.existingSecret needs auth.token.type=jwt" -}}
{{- end -}}
{{- end -}}

{{- /* An upgrade cannot turn on TLS for the peer port. Argo CD always looks like an installation,
so the check can be turned off. */ -}}
{{- $isNew := and .Release.IsInstall (ne (toString .Values.checkBeforeUpgrade) "false") -}}
{{- range $store := .Values.stores -}}
{{- if not (kindIs "string" $store.name) -}}
{{- fail "put the name of each store in quotes if YAML reads it as a number or a boolean" -}}
{{- end -}}
{{- range $key := keys $store -}}
{{- if eq (lower $key) "credentials" -}}
{{- fail "the job cannot keep credentials: first run `conclave store create NAME --credentials=DIR` or `conclave store rotate`, and list the store without them" -}}
{{- else if and $.Values.pruneStores (eq (lower $key | replace "-" "" | replace "_" "") "clientca") (empty (get $store $key)) -}}
{{- fail (printf "pruneStores would revoke all credentials of %s: remove its empty %s, and create a new store with `conclave store create NAME --credentials=DIR`" $store.name $key) -}}
{{- else if hasPrefix "client" (lower $key) -}}
{{- if not $client.enableAuthentication -}}
{{- fail (printf "%s of a store needs auth.client.enableAuthentication" $key) -}}
{{- else if not $.Values.auth.rbac.create -}}
{{- fail (printf "%s of a store needs auth.rbac.create, because only root administers a protected store" $key) -}}
{{- else if and $isNew (not (include "conclave.certificates" (list $ "peer"))) -}}
{{- fail (printf "%s of a store needs auth.peer.secureTransport without useAutoTLS, because the peer port reaches all stores" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- if and .Values.giveUpStores (not .Values.stores) -}}
{{- fail "giveUpStores needs stores" -}}
{{- end -}}

{{- with .Values.archive -}}
{{- if and .existingSecret (not .url) -}}
{{- fail "archive.existingSecret needs archive.url" -}}
{{- else if and (hasPrefix "file:" (default "" .url)) (not $.Values.extraVolumeMounts) -}}
{{- fail "a directory in archive.url needs a volume that all members share: set extraVolumes and extraVolumeMounts" -}}
{{- end -}}
{{- end -}}

{{- $backup := .Values.backup -}}
{{- with .Values.startFromSnapshot -}}
{{- if and (or .enabled .existingClaim .snapshotFilename) (not (and .enabled .existingClaim .snapshotFilename)) -}}
{{- fail "set all or none of startFromSnapshot.enabled, startFromSnapshot.existingClaim and startFromSnapshot.snapshotFilename" -}}
{{- else if and .enabled $backup.enabled (eq .existingClaim $backup.existingClaim) -}}
{{- fail "new back-ups would replace the files in startFromSnapshot.existingClaim: set backup.enabled=false until the restore is complete" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* The number of pods that a number or a percentage means. Kubernetes rounds up. The argument is
a list: the context, and the setting. */ -}}
{{- define "conclave.pods" -}}
{{- $text := include "conclave.text" (index . 1) -}}
{{- if hasSuffix "%" $text -}}
{{- div (add (mul (trimSuffix "%" $text | atoi) (index . 0).Values.replicaCount) 99) 100 -}}
{{- else -}}
{{- atoi $text -}}
{{- end -}}
{{- end -}}

{{- /* Refuses settings with which Kubernetes would end two members at once. In a cluster of any
size, both can have replicas of the same store. */ -}}
{{- define "conclave.disruptions" -}}
{{- $count := int .Values.replicaCount -}}
{{- $why := "and a store with three replicas would lose its quorum" -}}
{{- if and .Values.pdb.create (gt $count 1) -}}
{{- if include "conclave.text" .Values.pdb.maxUnavailable -}}
{{- if gt (include "conclave.pods" (list . .Values.pdb.maxUnavailable) | atoi) 1 -}}
{{- fail (printf "pdb.maxUnavailable lets a drain evict several members, %s: set pdb.maxUnavailable=1" $why) -}}
{{- end -}}
{{- else if include "conclave.text" .Values.pdb.minAvailable -}}
{{- if gt (sub $count (include "conclave.pods" (list . .Values.pdb.minAvailable) | atoi)) 1 -}}
{{- fail (printf "pdb.minAvailable lets a drain evict several members, %s: add `--set pdb.minAvailable=`" $why) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- $strategy := default dict .Values.updateStrategy -}}
{{- $type := default "RollingUpdate" $strategy.type -}}
{{- if and (gt $count 1) (ne $type "OnDelete") -}}
{{- if ne $type "RollingUpdate" -}}
{{- fail "updateStrategy.type must be RollingUpdate or OnDelete, so that the members restart one at a time" -}}
{{- else if gt (include "conclave.pods" (list . (get (default dict (get $strategy "rollingUpdate")) "maxUnavailable")) | atoi) 1 -}}
{{- fail (printf "updateStrategy.rollingUpdate.maxUnavailable lets an upgrade restart several members, %s: set it to 1" $why) -}}
{{- else if not .Values.readinessProbe.enabled -}}
{{- fail (printf "without the readiness probe, an upgrade waits for no member, %s: set readinessProbe.enabled=true, or updateStrategy.type=OnDelete" $why) -}}
{{- end -}}
{{- end -}}
{{- end -}}
