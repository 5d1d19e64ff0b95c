{{/*
A parent chart can keep keys of its own among these values, so the schema accepts unknown keys at the top.
Without a parent, they are mistakes. So are the keys that shape the servers in Bitnami's chart.
*/}}
{{- define "aikv.checkKeys" -}}
{{- $known := `affinity antiAffinity auth backup clusterDomain commonAnnotations commonLabels config
    containerSecurityContext disableCommands enabled existingSecret extraEnv extraVolumeMounts extraVolumes
    fullnameOverride global image initContainers jobs livenessProbe mode nameOverride networkPolicy
    nodeSelector pdb persistence podAnnotations podLabels podSecurityContext priorityClassName prometheusRule
    readinessProbe replicas resources restore sentinelPort service serviceAccount serviceMonitor shards
    sidecars standby startupProbe tls tolerations zones` -}}
{{- $bitnami := splitList " " "architecture commonConfiguration existingConfigmap master replica sentinel" -}}
{{- range $key, $_ := .Values -}}
{{- if has $key $bitnami -}}
{{- fail (printf `%s would be ignored. See "Move from the Bitnami chart" in docs/guides/kubernetes.md`
    $key) -}}
{{- else if and $.Chart.IsRoot (not (has $key (regexSplit `\s+` $known -1))) -}}
{{- fail (printf "%s is not a value of this chart; see its README.md" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Checks combinations of values. values.schema.json checks each value by itself. */}}
{{- define "aikv.validate" -}}
{{- include "aikv.checkKeys" . -}}
{{- $values := .Values -}}
{{- $replicas := int (include "aikv.replicas" .) -}}
{{- $standby := $values.standby | default dict -}}
{{- $hasDirectory := or (hasPrefix "/" $values.backup.to) (hasPrefix "/" $values.restore.from) -}}
{{- if and (eq $values.mode "standalone") (ne $replicas 1) -}}
{{- fail "replicas must be 1 in standalone mode; set mode=ha for failover" -}}
{{- else if and (ne $values.mode "standalone") (lt $replicas 3) -}}
{{- fail "replicas must be at least 3 to survive a failure; set mode=standalone for one node" -}}
{{- else if and (ne $values.mode "sharded") (ne (int $values.shards) 1) -}}
{{- fail "shards must be 1 in this mode; set mode=sharded for more" -}}
{{- else if and (eq $values.mode "sharded") (lt $replicas (mul 2 (int $values.shards))) -}}
{{- fail "shards must be at most half of replicas, so that each primary has a replica" -}}
{{- else if and (include "aikv.clientHost" .) (ne $values.mode "sharded") -}}
{{- fail "service.perPod needs mode=sharded; in this mode, set service.type instead" -}}
{{- else if and (include "aikv.clientHost" .) (gt (add $values.service.perPod.firstPort $replicas) 65536) -}}
{{- fail "service.perPod.firstPort leaves too few ports for the pods" -}}
{{- else if and $values.service.readers.enabled (ne $values.mode "ha") -}}
{{- fail "service.readers needs mode=ha" -}}
{{- else if and $standby.enabled (ne $values.mode "ha") -}}
{{- fail "standby needs mode=ha" -}}
{{- else if and $standby.existingSecret (not $standby.enabled) -}}
{{- fail "standby.existingSecret has no effect without standby.enabled=true" -}}
{{- else if and $values.sentinelPort (ne $values.mode "ha") -}}
{{- fail "sentinelPort needs mode=ha" -}}
{{- else if has (int $values.sentinelPort) (list 6379 6390 7000 8379 17000 (int $values.service.port)) -}}
{{- fail "sentinelPort equals another port of the pods or the Service; use 26379" -}}
{{- else if and $hasDirectory (not $values.backup.existingClaim) -}}
{{- fail "set backup.existingClaim to the PersistentVolumeClaim that holds /backup" -}}
{{- else if and (or $values.backup.existingClaim $values.backup.existingSecret)
    (not (or $values.backup.to $values.restore.from)) -}}
{{- fail "set backup.to, or no backups are made" -}}
{{- else if and (not $values.persistence.enabled) (ne $values.mode "standalone") -}}
{{- fail "persistence.enabled=false needs mode=standalone, because a cluster node must keep its log" -}}
{{- else if and $values.persistence.existingClaim
    (or (ne $values.mode "standalone") (not $values.persistence.enabled)) -}}
{{- fail "persistence.existingClaim needs mode=standalone and persistence.enabled=true" -}}
{{- else if and (not $values.readinessProbe.enabled) (ne $values.mode "standalone") -}}
{{- fail "a cluster needs readinessProbe, or an upgrade would not wait for each node" -}}
{{- else if and $values.auth.acl.users $values.auth.acl.existingSecret -}}
{{- fail "auth.acl.users has no effect with auth.acl.existingSecret; remove one of them" -}}
{{- else if and $values.tls.enabled (not $values.tls.existingSecret) -}}
{{- fail "set tls.existingSecret to a Secret with the certificate, its key and the CA" -}}
{{- else if and $values.auth.password
    (or $values.auth.existingSecret $values.existingSecret (not $values.auth.enabled)) -}}
{{- fail "auth.password has no effect with an existing Secret or auth.enabled=false; remove one of them" -}}
{{- else if hasKey $values.config "requirepass" -}}
{{- fail "config.requirepass would override the Secret; set auth.password instead" -}}
{{- end -}}
{{- range $values.auth.acl.users -}}
{{- if eq .username "default" -}}
{{- fail "auth.acl.users cannot change the user default, which the jobs need; set auth.password instead" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Compares the values with what is installed. `helm template` sees nothing, and so skips these checks. */}}
{{- define "aikv.checkChange" -}}
{{- $values := .Values -}}
{{- $name := include "aikv.name" . -}}
{{- $replicas := int (include "aikv.replicas" .) -}}
{{- $guide := "in docs/guides/kubernetes.md" -}}
{{- $workload := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) -}}
{{- $mode := dig "metadata" "labels" "aikv/mode" $values.mode ($workload | default $claim) -}}
{{- if ne $mode $values.mode -}}
{{- fail (printf `%s or its volumes have mode=%s, which cannot change to %s. Set mode=%s, or see "%s" %s`
    $name $mode $values.mode $mode "Change the mode" $guide) -}}
{{- end -}}
{{- range dig "spec" "volumeClaimTemplates" list $workload -}}
{{- $size := .spec.resources.requests.storage -}}
{{- if ne (include "aikv.bytes" $size) (include "aikv.bytes" $values.persistence.size) -}}
{{- fail (printf `persistence.size is %s, and Helm cannot change it. See "Grow the volumes" %s`
    $size $guide) -}}
{{- end -}}
{{- $class := .spec.storageClassName | default "" -}}
{{- if ne $class (include "aikv.storageClass" $) -}}
{{- fail (printf "the storage class is %q and cannot change. Restore a backup into a new release" $class) -}}
{{- end -}}
{{- end -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
{{- $isOwn := and (eq (dig "metadata" "annotations" "aikv/templates" "" .) $.Template.BasePath)
    (eq (dig "spec" "selector" "matchLabels" "app.kubernetes.io/instance" "" .) $.Release.Name) -}}
{{- if and $isOwn (ne .metadata.name $name) -}}
{{- fail (printf "another name would start an empty server. Set fullnameOverride=%s" .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- $selector := include "aikv.selector" . | fromYaml -}}
{{- if and $workload (not (deepEqual $workload.spec.selector.matchLabels $selector)) -}}
{{- fail (printf "the selector of %s cannot change from %s. Restore nameOverride, or %s" $name
    (toJson $workload.spec.selector.matchLabels) "uninstall and install again, which keeps the volumes") -}}
{{- end -}}
{{- $surplus := printf "data-%s-%d" $name $replicas -}}
{{- $phase := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $surplus | dig "status" "phase" "" -}}
{{- if and (not $workload) (eq $phase "Bound") -}}
{{- fail (printf "the claim %s belongs to a larger cluster. Start with its replicas and lower them later, %s"
    $surplus "or delete the claim if its node is not in the cluster") -}}
{{- end -}}
{{- with and (dig "status" "readyReplicas" 0 $workload) (lookup "v1" "ConfigMap" .Release.Namespace $name) -}}
{{- if and (not $values.jobs.enabled) (gt (sub $workload.spec.replicas $replicas) 1) -}}
{{- fail (printf `without the jobs, remove one node at a time. See "Run without the jobs" %s` $guide) -}}
{{- end -}}
{{- $newShards := sub $values.shards .data.shards -}}
{{- if and (gt $newShards 0) (lt (sub $replicas $workload.spec.replicas) (mul 2 $newShards)) -}}
{{- fail (printf `each new shard needs two new nodes, so raise replicas too. See "Scale" %s` $guide) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
Takes the root context, a Secret's name, a key and advice. Accepts a Secret that does not exist yet, and one
of a parent chart, which this upgrade may change.
*/}}
{{- define "aikv.checkKey" -}}
{{- $release := (first .).Release -}}
{{- $secret := lookup "v1" "Secret" $release.Namespace (index . 1) -}}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret -}}
{{- if and $secret (ne $owner $release.Name) (not (dig "data" (index . 2) "" $secret)) -}}
{{- fail (printf "the Secret %s has no key %s. %s" (index . 1) (index . 2) (last .)) -}}
{{- end -}}
{{- end -}}

{{- define "aikv.checkSecrets" -}}
{{- $values := .Values -}}
{{- $advice := `See "Secrets and GitOps" in docs/guides/kubernetes.md` -}}
{{- with $values.existingSecret | default $values.auth.existingSecret -}}
{{- if $values.auth.enabled -}}
{{- include "aikv.checkKey"
    (list $ (include "aikv.passwordSecretName" $) (include "aikv.passwordKey" $) $advice) -}}
{{- end -}}
{{- if ne $values.mode "standalone" -}}
{{- include "aikv.checkKey" (list $ . "cluster-secret" $advice) -}}
{{- end -}}
{{- $key := ternary "metrics-password" (include "aikv.metricsKey" $) $values.serviceMonitor.enabled -}}
{{- include "aikv.checkKey" (list $ . $key $advice) -}}
{{- end -}}
{{- if $values.tls.enabled -}}
{{- $advice = printf "Add the CA, or set tls.certCAFilename=%s to trust the certificate's own chain"
    $values.tls.certFilename -}}
{{- include "aikv.checkKey" (list . $values.tls.existingSecret $values.tls.certCAFilename $advice) -}}
{{- end -}}
{{- end -}}
