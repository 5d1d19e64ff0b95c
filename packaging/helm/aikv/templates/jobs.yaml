{{- /*
The jobs that run files/shrink.sh and files/rollout.sh, each with its own permissions.

The first is a hook of every revision, because a rollback uses the hooks of the revision to which it returns.
The second is no hook, because `helm upgrade --wait` would run that only after the pods are ready.
*/ -}}
{{- if ne .Values.mode "standalone" }}
{{- $name := include "aikv.name" . }}
{{- $replicas := int (include "aikv.replicas" .) }}
{{- $labels := include "aikv.podLabels" (list $ "aikv.jobLabels") }}
{{- $rolloutPod := include "aikv.scriptPod" (list $ "rollout") }}
{{- /* A Job runs once and cannot change. With `helm template`, the revision is always 1. */}}
{{- $hash := list $.Release.Revision $rolloutPod $labels (omit $.Values "auth") | toJson | sha256sum }}
{{- $rolloutJob := printf "%s-rollout-%s" ($name | trunc 44 | trimSuffix "-") (trunc 8 $hash) }}
{{- $variable := dict "name" "ROLLOUT_JOB" "value" $rolloutJob }}
{{- $shrinkPod := include "aikv.scriptPod" (list $ "shrink" $variable) }}
{{- range $job := list "shrink" "rollout" }}
{{- $isHook := eq $job "shrink" }}
{{- $account := printf "%s-%s" $name $job }}
{{- $metadata := dict "name" $account "labels" (include "aikv.labels" $ | fromYaml) }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback"
    "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- if $isHook }}
{{- $_ := set $metadata "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook) }}
{{- end }}
{{- /* The hook does not know the present number of pods, and can remove up to 100. */}}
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
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $metadata | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $name }}]}
  {{- if $isHook }}
  - {apiGroups: [batch], resources: [jobs], verbs: [delete], resourceNames: [{{ $rolloutJob }}]}
  - {apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ toJson $kept }}}
  - {apiGroups: [""], resources: [pods], verbs: [get, delete], resourceNames: {{ toJson $removed }}}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [delete]
    resourceNames: {{ toJson $claims }}
  {{- else }}
  - {apiGroups: [""], resources: [pods], verbs: [get, delete], resourceNames: {{ toJson $kept }}}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $.Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  labels: {{- include "aikv.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $job }}
  {{- if $isHook }}
  name: {{ $account }}
  annotations: {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 1800
  ttlSecondsAfterFinished: 3600
  {{- else }}
  name: {{ $rolloutJob }}
spec:
  {{- end }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      serviceAccountName: {{ $account }}
      # The script has nothing to finish, and must not outlive its revision.
      terminationGracePeriodSeconds: 1
      {{- ternary $shrinkPod $rolloutPod $isHook | nindent 6 }}
{{- end }}
{{- end }}
