{{- if .Values.prometheusRule.enabled -}}
{{- $name := include "aikv.name" . -}}
{{- /* The Prometheus Operator names the job after the Service. */ -}}
{{- $scope := printf `job="%s-nodes", namespace="%s"` $name .Release.Namespace -}}
{{- $alerts := .Files.Get "files/alerts.yaml" | replace `job=~".*aikv.*"` $scope | fromYaml -}}
{{- range $alerts.groups -}}
{{- range .rules -}}
{{- $_ := set . "expr" (printf "(%s\n) and on (job, namespace) up{%s}" (trim .expr) $scope) -}}
{{- end -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- merge dict .Values.prometheusRule.labels (include "aikv.labels" . | fromYaml) | toYaml | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list .) }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
