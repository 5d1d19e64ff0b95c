{{- if ne .Values.mode "standalone" -}}
# Only a node that starts needs these counts. In the pod template, a change would restart every pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list .) }}
data:
  replicas: {{ include "aikv.replicas" . | quote }}
  shards: {{ .Values.shards | quote }}
{{- end }}
