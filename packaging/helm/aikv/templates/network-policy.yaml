{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list .) }}
spec:
  podSelector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "aikv.jobLabels" . | nindent 14 }}
    {{- /* A rule with an empty `from` would admit everyone, so it is left out. */}}
    {{- with .Values.networkPolicy.clients }}
    - ports: [{port: 6379}{{ with $.Values.sentinelPort }}, {port: {{ . }}}{{ end }}
        {{- if $.Values.service.readers.enabled }}, {port: 6390}{{ end }}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.metrics }}
    - ports: [{port: 8379}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
