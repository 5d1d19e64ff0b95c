{{- if .Values.serviceAccount.create -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "aikv.serviceAccountName" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list . .Values.serviceAccount.annotations) }}
{{- end }}
