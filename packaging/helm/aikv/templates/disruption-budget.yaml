{{- if and .Values.pdb.create (ne .Values.mode "standalone") -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list .) }}
spec:
  {{- with .Values.pdb.minAvailable }}
  minAvailable: {{ . }}
  {{- else }}
  maxUnavailable: {{ .Values.pdb.maxUnavailable }}
  {{- end }}
  selector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
{{- end }}
