{{- $backup := .Values.backup -}}
{{- $name := include "aikv.name" . -}}
{{- $server := printf "%s.%s:%v" $name (include "aikv.domain" .) .Values.service.port -}}
{{- /* Unlike the server's own ID, this name survives the loss of the volumes. */ -}}
{{- $source := $backup.name | default (printf "%s.%s" $name .Release.Namespace) -}}
{{- range $job, $location := dict "backup" $backup.to "restore" (.Values.restore.from | default $backup.to) }}
{{- if $location }}
{{- $isBackup := eq $job "backup" }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- /* The name of a CronJob has at most 52 characters. */}}
  name: {{ include "aikv.shorten" (list $name 44) }}-{{ $job }}
  labels: {{- include "aikv.labels" $ | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list $) }}
spec:
  {{- if $isBackup }}
  schedule: {{ $backup.schedule | quote }}
  suspend: {{ $backup.suspend }}
  {{- else }}
  # Only a template for `kubectl create job --from`. February 31 never comes, even if this is resumed.
  schedule: "0 0 31 2 *"
  suspend: true
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A repeated restore would fail on the keys of the first attempt, and hide the original error.
      backoffLimit: {{ ternary 3 0 $isBackup }}
      {{- if $isBackup }}
      # A job whose pod never starts would otherwise block all later backups.
      activeDeadlineSeconds: {{ $backup.activeDeadlineSeconds | default 21600 | int64 }}
      {{- end }}
      template:
        metadata:
          labels: {{- include "aikv.podLabels" (list $ "aikv.jobLabels") | nindent 12 }}
          annotations: {{ $.Values.jobs.podAnnotations | default dict | toJson }}
        spec:
          {{- include "aikv.podSettings" $ | nindent 10 }}
          serviceAccountName: {{ $backup.serviceAccountName | default (include "aikv.serviceAccountName" $) }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: {{ $job }}
              {{- include "aikv.containerSettings" $ | nindent 14 }}
              command: [aikv]
              {{- $args := list "import" $location "--to" $server }}
              {{- if $isBackup }}
              {{- $args = list "backup" $server "--to" $location "--keep" $backup.keep "--name" $source }}
              {{- end }}
              {{- if $.Values.tls.enabled }}
              {{- $args = concat $args (splitList " " (include "aikv.tlsArgs" $)) }}
              {{- end }}
              args: {{ concat $args (get $.Values $job).extraArgs | toStrings | toJson }}
              env: {{- include "aikv.clientEnv" $ | nindent 16 }}
              {{- with $backup.existingSecret }}
              envFrom:
                - secretRef: {name: {{ . | quote }}}
              {{- end }}
              resources: {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                {{- if hasPrefix "/" $location }}
                - {name: backup, mountPath: /backup, readOnly: {{ not $isBackup }}}
                {{- end }}
                {{- include "aikv.clientMounts" $ | nindent 16 }}
          volumes:
            {{- if hasPrefix "/" $location }}
            - name: backup
              persistentVolumeClaim: {claimName: {{ $backup.existingClaim | quote }}}
            {{- end }}
            {{- include "aikv.clientVolumes" (list $ "job") | nindent 12 }}
{{- end }}
{{- end }}
