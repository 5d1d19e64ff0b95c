{{- /*
The jobs that run files/shrink.sh, files/rollout.sh and files/cleanup.sh, each with its own permissions.

The first and the last are hooks of every rollback, because a rollback uses the hooks of the revision to which
it returns. An upgrade runs them only if they have work, or if Helm cannot see the cluster (`helm template`).
The second is no hook, because `helm upgrade --wait` would run that only after the pods are ready.
*/ -}}
{{- if and .Values.jobs.enabled (ne .Values.mode "standalone") }}
{{- $name := include "aikv.name" . }}
{{- $replicas := int (include "aikv.replicas" .) }}
{{- $namespace := .Release.Namespace }}
{{- $workload := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $isBlind := not (or $workload (lookup "v1" "ConfigMap" $namespace $name)) }}
{{- $mayShrink := or $isBlind (gt (int (dig "spec" "replicas" 0 $workload)) $replicas) }}
{{- $surplus := printf "data-%s-%d" $name $replicas | lookup "v1" "PersistentVolumeClaim" $namespace }}
{{- $hooks := dict "shrink" (ternary "pre-upgrade,pre-rollback" "pre-rollback" $mayShrink)
    "cleanup" (ternary "post-upgrade,post-rollback" "post-rollback" (or $mayShrink (not (empty $surplus)))) }}
{{- $labels := include "aikv.podLabels" (list $ "aikv.jobLabels") }}
{{- /* A Job runs once and cannot change. With `helm template`, the revision is always 1. */}}
{{- $hash := list $.Release.Revision (include "aikv.scriptPod" (list $ "rollout")) $labels $.Values.jobs
    (include (print $.Template.BasePath "/statefulset.yaml") $) | toJson | sha256sum }}
{{- $rolloutJob := printf "%s-rollout-%s" ($name | trunc 44 | trimSuffix "-") (trunc 8 $hash) }}
{{- $variable := dict "name" "ROLLOUT_JOB" "value" $rolloutJob }}
{{- /* A hook does not know the present number of pods, and can remove up to 100. */}}
{{- $kept := list }}
{{- $removed := list }}
{{- $claims := list }}
{{- range until $replicas }}
{{- $kept = append $kept (printf "%s-%d" $name .) }}
{{- end }}
{{- range untilStep $replicas (int (add $replicas 100)) 1 }}
{{- $removed = append $removed (printf "%s-%d" $name .) }}
{{- $claims = append $claims (printf "data-%s-%d" $name .) }}
{{- end }}
{{- range $job := list "shrink" "rollout" "cleanup" }}
{{- $account := printf "%s-%s" $name $job }}
{{- $hook := dict }}
{{- $accountHook := dict }}
{{- with get $hooks $job }}
{{- $hook = dict "helm.sh/hook" . "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $accountHook = merge (dict "helm.sh/hook-weight" "-1") $hook }}
{{- $_ := set $hook "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- end }}
{{- $metadata := dict "name" $account "labels" (include "aikv.labels" $ | fromYaml)
    "annotations" (include "aikv.annotations" (list $ $accountHook) | fromJson) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $metadata | nindent 2 }}
rules:
  {{- if eq $job "shrink" }}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $name }}]}
  - {apiGroups: [batch], resources: [jobs], verbs: [delete], resourceNames: [{{ $rolloutJob }}]}
  - {apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ toJson $kept }}}
  - {apiGroups: [""], resources: [pods], verbs: [get, delete], resourceNames: {{ toJson $removed }}}
  {{- else if eq $job "rollout" }}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $name }}]}
  - {apiGroups: [batch], resources: [jobs], verbs: [get], resourceNames: [{{ $name }}-shrink]}
  - {apiGroups: [""], resources: [pods], verbs: [get, delete], resourceNames: {{ toJson $kept }}}
  {{- else }}
  - {apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ toJson $kept }}}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, delete]
    resourceNames: {{ toJson $claims }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ ternary $rolloutJob $account (empty $hook) }}
  labels: {{- include "aikv.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $job }}
  annotations: {{ include "aikv.annotations" (list $ $hook $.Values.jobs.annotations) }}
spec:
  {{- if $hook }}
  backoffLimit: 0
  activeDeadlineSeconds: 1800
  ttlSecondsAfterFinished: 3600
  {{- end }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ $.Values.jobs.podAnnotations | default dict | toJson }}
    spec:
      serviceAccountName: {{ $account }}
      # The script has nothing to finish, and must not outlive its revision.
      terminationGracePeriodSeconds: 1
      {{- include "aikv.scriptPod" (list $ $job $variable) | nindent 6 }}
{{- end }}
{{- end }}
