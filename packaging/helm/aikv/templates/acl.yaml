{{- with include "aikv.aclFile" . -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "aikv.name" $ }}-acl
  labels: {{- include "aikv.labels" $ | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list $) }}
data:
  users.acl: {{ b64enc . }}
{{- end }}
