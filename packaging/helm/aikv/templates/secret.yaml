{{- /*
This Secret is a hook, and only exists in a revision that creates it or adds a key. Helm thus neither deletes
it, because the volumes outlive the release, nor brings back a former password in a rollback.
*/ -}}
{{- if not (or .Values.existingSecret .Values.auth.existingSecret) -}}
{{- $name := include "aikv.secretName" . -}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace $name -}}
{{- $data := deepCopy ($secret.data | default dict) -}}
{{- with include "aikv.chosenPassword" . -}}
{{- if ne (b64enc .) ($data.password | default (b64enc .)) -}}
{{- fail (printf `the password in the values differs from the Secret %s. See "%s" in %s`
    $name "Rotate the password" "docs/guides/kubernetes.md") -}}
{{- end -}}
{{- $_ := set $data "password" (b64enc .) -}}
{{- end -}}
{{- range list "password" "metrics-password" "cluster-secret" -}}
{{- $_ := set $data . (get $data . | default (randAlphaNum 40 | b64enc)) -}}
{{- end -}}
{{- if not (deepEqual $data $secret.data) -}}
{{- if and $secret (ne (dig "metadata" "labels" "aikv/fullname" "" $secret) $name) -}}
{{- fail (printf "the Secret %s was not created by this chart; set existingSecret, or use another name"
    $name) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  {{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "-1" }}
  annotations: {{ include "aikv.annotations" (list . $hook) }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
