apiVersion: v1
kind: Pod
metadata:
  name: {{ include "aikv.name" . }}-test
  labels: {{- include "aikv.podLabels" (list . "aikv.jobLabels") | nindent 4 }}
  {{- /* `helm uninstall` does not delete a hook. */}}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-output-log-policy" "hook-failed"
      "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed" }}
  annotations: {{ include "aikv.annotations" (list . $hook .Values.jobs.podAnnotations) }}
spec:
  automountServiceAccountToken: false
  {{- include "aikv.scriptPod" (list . "test") | nindent 2 }}
