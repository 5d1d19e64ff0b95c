{{- if not .Values.existingSecret -}}
{{- $name := include "aikv.secretName" . -}}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
{{- $keys := list "metrics-password" "cluster-secret" -}}
{{- if not .Values.auth.existingSecret -}}
{{- $keys = append $keys "password" -}}
{{- end -}}
{{- with .Values.auth.password -}}
{{- if ne (b64enc .) ($existing.password | default (b64enc .)) -}}
{{- fail (printf `auth.password differs from the Secret %s. See "%s" in docs/guides/kubernetes.md`
    $name "Rotate the password") -}}
{{- end -}}
{{- $_ := set $existing "password" (b64enc .) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, so their secrets must too.
    helm.sh/resource-policy: keep
data:
  {{- range $keys }}
  {{ . }}: {{ get $existing . | default (randAlphaNum 40 | b64enc) | quote }}
  {{- end }}
{{- end }}
