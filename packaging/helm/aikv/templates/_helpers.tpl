{{/* The limit leaves room for the suffixes of pod names and revision labels. */}}
{{- define "aikv.name" -}}
{{- $name := ternary .Release.Name (printf "%s-aikv" .Release.Name) (contains "aikv" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "aikv.secretName" -}}
{{- .Values.existingSecret | default (include "aikv.name" .) -}}
{{- end -}}

{{- define "aikv.selector" -}}
app.kubernetes.io/name: aikv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "aikv.labels" -}}
{{ include "aikv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* The option `port`. Clients always use 6379, which is the service port in single mode. */}}
{{- define "aikv.nodePort" -}}
{{- ternary 7000 6379 (eq .Values.mode "single") -}}
{{- end -}}

{{/* Formats the value of an option. YAML reads yes as a boolean, and Helm prints 1000000 as 1e+06. */}}
{{- define "aikv.optionValue" -}}
{{- if kindIs "bool" . }}{{ ternary "yes" "no" . }}
{{- else if kindIs "string" . }}{{ . }}
{{- else }}{{ toJson . }}
{{- end -}}
{{- end -}}

{{- define "aikv.validate" -}}
{{- $values := .Values -}}
{{- if not (has $values.mode (list "single" "sharded")) -}}
{{- fail "mode must be single or sharded" -}}
{{- else if lt (int $values.replicas) 3 -}}
{{- fail "replicas must be at least 3, because fewer nodes cannot survive a failure" -}}
{{- else if and (eq $values.mode "single") (ne (int $values.shards) 1) -}}
{{- fail "shards must be 1 in single mode; set mode=sharded for more" -}}
{{- else if or (lt (int $values.shards) 1) (lt (int $values.replicas) (mul 2 (int $values.shards))) -}}
{{- fail "shards must be between 1 and half of replicas, so that each primary has a replica" -}}
{{- end -}}
{{- range $name, $value := dict "antiAffinity" $values.antiAffinity "zones.spread" $values.zones.spread -}}
{{- if not (has $value (list "required" "preferred")) -}}
{{- fail (printf "%s must be required or preferred" $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
