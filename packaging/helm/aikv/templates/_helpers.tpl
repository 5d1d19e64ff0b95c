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

{{- define "aikv.replicas" -}}
{{- .Values.replicas | default (ternary 1 3 (eq .Values.mode "standalone")) -}}
{{- end -}}

{{/* These differ from aikv.selector, so that the Services and the disruption budget do not count a job. */}}
{{- define "aikv.jobLabels" -}}
app.kubernetes.io/name: aikv-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "aikv.podSettings" -}}
automountServiceAccountToken: false
# The variables for a Service named aikv would start with AIKV_, like those of the server's options.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "aikv.containerSettings" -}}
{{- $repository := required "set image.repository to your build of the Dockerfile" .Values.image.repository -}}
image: {{ printf "%s:%v" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Checks combinations of values. values.schema.json checks each value by itself. */}}
{{- define "aikv.validate" -}}
{{- $values := .Values -}}
{{- $replicas := int (include "aikv.replicas" .) -}}
{{- $hasDirectory := or (hasPrefix "/" $values.backup.to) (hasPrefix "/" $values.restore.from) -}}
{{- if and (eq $values.mode "standalone") (ne $replicas 1) -}}
{{- fail "replicas must be 1 in standalone mode; set mode=single for failover" -}}
{{- else if and (ne $values.mode "standalone") (lt $replicas 3) -}}
{{- fail "replicas must be at least 3 to survive a failure; set mode=standalone for one node" -}}
{{- else if and (ne $values.mode "sharded") (ne (int $values.shards) 1) -}}
{{- fail "shards must be 1 in this mode; set mode=sharded for more" -}}
{{- else if and (eq $values.mode "sharded") (lt $replicas (mul 2 (int $values.shards))) -}}
{{- fail "shards must be at most half of replicas, so that each primary has a replica" -}}
{{- else if and $hasDirectory (not $values.backup.existingClaim) -}}
{{- fail "set backup.existingClaim to the PersistentVolumeClaim that holds /backup" -}}
{{- else if and (or $values.backup.existingClaim $values.backup.existingSecret)
    (not (or $values.backup.to $values.restore.from)) -}}
{{- fail "set backup.to, or no backups are made" -}}
{{- end -}}
{{- end -}}
