{{/* In a parent chart, .Chart.Name is the alias. */}}
{{- define "aikv.appName" -}}
{{- .Values.nameOverride | default .Chart.Name | lower | replace "_" "-" -}}
{{- end -}}

{{/* Takes a name and its greatest length. The hash keeps long names apart that differ only at the end. */}}
{{- define "aikv.shorten" -}}
{{- if le (len (first .)) (last .) }}{{ first . }}
{{- else }}{{ first . | trunc (sub (last .) 7 | int) | trimSuffix "-" }}-{{ first . | sha256sum | trunc 6 }}
{{- end -}}
{{- end -}}

{{/*
An alias is appended even if the release's name contains it, because that name could contain two aliases.
The limit leaves room for the suffixes of pod names and revision labels.
*/}}
{{- define "aikv.name" -}}
{{- $app := include "aikv.appName" . -}}
{{- $isRedundant := and (eq $app "aikv") (contains $app .Release.Name) -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $app) $isRedundant -}}
{{- include "aikv.shorten" (list (.Values.fullnameOverride | default $name) 52) -}}
{{- end -}}

{{/* The Secret with the keys cluster-secret and metrics-password. */}}
{{- define "aikv.secretName" -}}
{{- coalesce .Values.existingSecret .Values.auth.existingSecret (include "aikv.name" .) -}}
{{- end -}}

{{- define "aikv.passwordSecretName" -}}
{{- .Values.auth.existingSecret | default (include "aikv.secretName" .) -}}
{{- end -}}

{{- define "aikv.passwordKey" -}}
{{- $isExisting := or .Values.auth.existingSecret .Values.existingSecret -}}
{{- ternary .Values.auth.existingSecretPasswordKey "password" (not (empty $isExisting)) -}}
{{- end -}}

{{/* The key for the metrics port that must exist. In auth.existingSecret, the password is enough. */}}
{{- define "aikv.metricsKey" -}}
{{- $isShared := and .Values.auth.enabled .Values.auth.existingSecret (not .Values.existingSecret) -}}
{{- ternary (include "aikv.passwordKey" .) "metrics-password" (not (empty $isShared)) -}}
{{- end -}}

{{- define "aikv.serviceAccountName" -}}
{{- $account := .Values.serviceAccount -}}
{{- $account.name | default (ternary (include "aikv.name" .) "default" $account.create) -}}
{{- end -}}

{{- define "aikv.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* Only the full name is unique, because two dependencies of a parent can each contain this chart. */}}
{{- define "aikv.selector" -}}
app.kubernetes.io/name: {{ include "aikv.appName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
aikv/fullname: {{ include "aikv.name" . | quote }}
{{- end -}}

{{- define "aikv.labels" -}}
{{- $own := dict "app.kubernetes.io/version" .Chart.AppVersion
    "app.kubernetes.io/managed-by" .Release.Service -}}
{{- merge (include "aikv.selector" . | fromYaml) $own .Values.commonLabels | toYaml -}}
{{- end -}}

{{/* Takes the root context and the name of the template with the labels that must not be overridden. */}}
{{- define "aikv.podLabels" -}}
{{- $root := first . -}}
{{- merge (include (last .) $root | fromYaml) $root.Values.podLabels (include "aikv.labels" $root | fromYaml)
    | toYaml -}}
{{- end -}}

{{/* Takes the root context and any number of maps with annotations, which override commonAnnotations. */}}
{{- define "aikv.annotations" -}}
{{- $annotations := dict -}}
{{- range append (rest .) (first .).Values.commonAnnotations -}}
{{- $annotations = merge $annotations (. | default dict) -}}
{{- end -}}
{{- toJson $annotations -}}
{{- end -}}

{{- define "aikv.storageClass" -}}
{{- $global := .Values.global -}}
{{- coalesce .Values.persistence.storageClass $global.storageClass $global.defaultStorageClass
    | default "" -}}
{{- end -}}

{{/* The first password, unless it is a random one or comes from an existing Secret. */}}
{{- define "aikv.chosenPassword" -}}
{{- if .Values.auth.enabled -}}
{{- dig "redis" "password" "" .Values.global | default .Values.auth.password -}}
{{- end -}}
{{- end -}}

{{- define "aikv.aclFile" -}}
{{- range .Values.auth.acl.users -}}
user {{ .username }} on #{{ sha256sum .password }} {{ dig "keys" "~*" . }} {{ dig "channels" "&*" . }}
{{- printf " %s\n" (dig "commands" "+@all" .) }}
{{- end -}}
{{- end -}}

{{/* The option `port`. Clients always use 6379, which is the service port in HA mode. */}}
{{- define "aikv.nodePort" -}}
{{- ternary 7000 6379 (eq .Values.mode "ha") -}}
{{- end -}}

{{/* After an upgrade with --reuse-values, service.perPod can be missing. */}}
{{- define "aikv.clientHost" -}}
{{- dig "perPod" "host" "" .Values.service -}}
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

{{/* Converts a Kubernetes quantity. */}}
{{- define "aikv.bytes" -}}
{{- $unit := regexFind "[kKMGT]i?$" (toString .) -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824
    "Ti" 1099511627776 -}}
{{- $bytes := mulf (trimSuffix $unit (toString .)) (get $units $unit) | int64 -}}
{{- $bytes | default nil | required (printf "write the size %v like 512Mi or 2Gi" .) -}}
{{- end -}}

{{/* These differ from aikv.selector, so that the Services and the disruption budget do not count a job. */}}
{{- define "aikv.jobLabels" -}}
app.kubernetes.io/name: aikv-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
aikv/fullname: {{ include "aikv.name" . | quote }}
{{- end -}}

{{- define "aikv.podSettings" -}}
# The variables for a Service named aikv would start with AIKV_, like those of the server's options.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with concat (.Values.global.imagePullSecrets | default list) .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ kindIs "string" . | ternary (dict "name" .) . | pluck "name" | first | quote }}
  {{- end }}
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
{{- $repository := required "set image.repository to your build of the Dockerfile"
    .Values.image.repository -}}
{{- with .Values.global.imageRegistry | default .Values.image.registry -}}
{{- $repository = printf "%s/%s" . (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "") -}}
{{- end -}}
{{- $version := printf ":%v" (.Values.image.tag | default .Chart.AppVersion) -}}
{{- with .Values.image.digest }}{{ $version = print "@" . }}{{ end -}}
image: {{ print $repository $version | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- if .Values.containerSecurityContext.enabled }}
securityContext: {{- omit .Values.containerSecurityContext "enabled" | toYaml | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The password and the certificates, for a container that connects to the nodes. */}}
{{- define "aikv.clientEnv" -}}
{{- if .Values.auth.enabled }}
- {name: REDISCLI_AUTH_FILE, value: /etc/aikv/auth/{{ include "aikv.passwordKey" . }}}
{{- end }}
{{- if .Values.tls.enabled }}
{{- /* redis-cli needs the root certificate, which the chain from a public CA does not contain. */}}
{{- $hasNoCA := eq .Values.tls.certCAFilename .Values.tls.certFilename }}
{{- $switches := ternary "--tls --cacertdir /etc/ssl/certs" "--tls" $hasNoCA }}
- {name: TLS_ARGS, value: {{ printf "%s %s" $switches (include "aikv.tlsArgs" .) | quote }}}
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "aikv.tlsArgs" -}}
{{- $tls := .Values.tls -}}
--cacert /etc/aikv/tls/{{ $tls.certCAFilename }} --cert /etc/aikv/tls/
{{- $tls.certFilename }} --key /etc/aikv/tls/{{ $tls.certKeyFilename }}
{{- end -}}

{{- define "aikv.clientMounts" -}}
{{- if .Values.auth.enabled }}
- {name: aikv-auth, mountPath: /etc/aikv/auth, readOnly: true}
{{- end }}
{{- if .Values.tls.enabled }}
- {name: aikv-tls, mountPath: /etc/aikv/tls, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/*
Takes the root context and "node" or "job". A job gets only the password from its Secret, and can start
before the Secrets exist, as a hook must.
*/}}
{{- define "aikv.clientVolumes" -}}
{{- $root := first . -}}
{{- $isJob := eq (last .) "job" -}}
{{- if $root.Values.auth.enabled }}
- name: aikv-auth
  secret:
    secretName: {{ include "aikv.passwordSecretName" $root }}
    defaultMode: 0440
    {{- if $isJob }}
    optional: true
    items: [{key: {{ include "aikv.passwordKey" $root }}, path: {{ include "aikv.passwordKey" $root }}}]
    {{- end }}
{{- end }}
{{- $tls := $root.Values.tls }}
{{- if $tls.enabled }}
- name: aikv-tls
  secret:
    secretName: {{ $tls.existingSecret }}
    defaultMode: 0440
    optional: {{ $isJob }}
    items:
      {{- range list $tls.certFilename $tls.certKeyFilename $tls.certCAFilename | uniq }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
{{- end }}
{{- with $root.Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The spec of a pod that runs a script. Takes the root context, the script's name in files/, and variables. */}}
{{- define "aikv.scriptPod" -}}
{{- $root := first . -}}
{{ include "aikv.podSettings" $root }}
restartPolicy: Never
containers:
  - name: {{ index . 1 }}
    {{- include "aikv.containerSettings" $root | nindent 4 }}
    command:
      - bash
      - -c
      - |
        {{- $root.Files.Get "files/common.sh" | nindent 8 }}
        {{- $root.Files.Get (printf "files/%s.sh" (index . 1)) | nindent 8 }}
    env:
      - {name: NAME, value: {{ include "aikv.name" $root | quote }}}
      - {name: NAMESPACE, value: {{ $root.Release.Namespace | quote }}}
      - {name: DOMAIN, value: {{ include "aikv.domain" $root | quote }}}
      - {name: REPLICAS, value: {{ include "aikv.replicas" $root | quote }}}
      - {name: SHARDS, value: {{ $root.Values.shards | quote }}}
      - {name: NODE_PORT, value: {{ include "aikv.nodePort" $root | quote }}}
      - {name: SERVICE_PORT, value: {{ $root.Values.service.port | quote }}}
      {{- if $root.Values.service.readers.enabled }}
      - {name: READERS, value: {{ include "aikv.name" $root }}-readers}
      {{- end }}
      {{- if $root.Values.jobs.allowDifferentUsers }}
      - {name: REBALANCE_ARGS, value: --allow-different-users}
      {{- end }}
      {{- range slice . 2 }}
      - {{ toJson . }}
      {{- end }}
      {{- include "aikv.clientEnv" $root | nindent 6 }}
    resources: {{- toYaml $root.Values.jobs.resources | nindent 6 }}
    volumeMounts: {{- include "aikv.clientMounts" $root | nindent 6 }}
volumes: {{- include "aikv.clientVolumes" (list $root "job") | nindent 2 }}
{{- end -}}
