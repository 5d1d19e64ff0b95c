apiVersion: v1
kind: Pod
metadata:
  name: {{ include "aikv.name" . }}-test
  labels: {{- include "aikv.podLabels" (list . "aikv.jobLabels") | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list . (dict "helm.sh/hook" "test")) }}
spec:
  automountServiceAccountToken: false
  {{- include "aikv.scriptPod" (list . "test") | nindent 2 }}
