{{- if .Values.serviceMonitor.enabled -}}
{{- $name := include "aikv.name" . -}}
# The server accepts any user name, but the Prometheus Operator reads one from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics-user
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list .) }}
stringData:
  username: prometheus
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- merge dict .Values.serviceMonitor.labels (include "aikv.labels" . | fromYaml) | toYaml | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list .) }}
spec:
  selector:
    matchLabels:
      {{- include "aikv.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      basicAuth:
        username: {name: {{ $name }}-metrics-user, key: username}
        password: {name: {{ include "aikv.secretName" . }}, key: metrics-password}
{{- end }}
