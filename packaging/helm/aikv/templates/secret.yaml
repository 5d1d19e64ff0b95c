{{- if not .Values.existingSecret -}}
{{- $name := include "aikv.secretName" . -}}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, so their secrets must too.
    helm.sh/resource-policy: keep
data:
  {{- range list "password" "metrics-password" "cluster-secret" }}
  {{ . }}: {{ get $existing . | default (randAlphaNum 40 | b64enc) | quote }}
  {{- end }}
{{- end }}
