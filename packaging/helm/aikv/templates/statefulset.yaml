{{- include "aikv.validate" . -}}
{{- include "aikv.checkChange" . -}}
{{- include "aikv.checkSecrets" . -}}
{{- $name := include "aikv.name" . -}}
{{- $isCluster := ne .Values.mode "standalone" -}}
{{- $tls := .Values.tls -}}
{{- $standby := .Values.standby | default dict -}}
{{- $portSuffix := ternary "tls-port" "port" $tls.enabled -}}
{{- $acl := .Values.auth.acl -}}
{{- $aclSecret := $acl.existingSecret | default (ternary "" (print $name "-acl") (empty $acl.users)) -}}
{{- $podAnnotations := dict "kubectl.kubernetes.io/default-container" "aikv" -}}
{{- with include "aikv.aclFile" . -}}
{{- $_ := set $podAnnotations "aikv/acl-checksum" (sha256sum .) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
    aikv/mode: {{ .Values.mode }}
  annotations: {{ include "aikv.annotations" (list . (dict "aikv/templates" .Template.BasePath)) }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ include "aikv.replicas" . }}
  # No pod is ready without a quorum, so pods must not wait for each other to start.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "aikv.podLabels" (list . "aikv.selector") | nindent 8 }}
      annotations: {{ merge dict .Values.podAnnotations $podAnnotations | toJson }}
    spec:
      {{- include "aikv.podSettings" . | nindent 6 }}
      serviceAccountName: {{ include "aikv.serviceAccountName" . }}
      automountServiceAccountToken: {{ .Values.serviceAccount.automountServiceAccountToken }}
      terminationGracePeriodSeconds: 60
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "aikv.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "aikv.selector" . | nindent 20 }}
          {{- end }}
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.zones.spread "required") }}
          labelSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
      initContainers:
        {{- with .Values.initContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if $isCluster }}
        - name: rejoin
          {{- include "aikv.containerSettings" . | nindent 10 }}
          command: [bash, -c, {{ .Files.Get "files/rejoin.sh" | toJson }}]
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts: [{name: data, mountPath: /data}]
        {{- end }}
      containers:
        - name: aikv
          {{- include "aikv.containerSettings" . | nindent 10 }}
          {{- if include "aikv.clientHost" . }}
          # Kubernetes cannot add the pod's ordinal to a number.
          command:
            - bash
            - -c
            - >-
              exec docker-entrypoint.sh "$@" --cluster-announce-client-{{ $portSuffix }}
              $(({{ .Values.service.perPod.firstPort }} + ${HOSTNAME##*-}))
            - bash
          {{- end }}
          args:
            - aikv
            {{- if $tls.enabled }}
            - --port
            - "0"
            - --tls-cert-file
            - /etc/aikv/tls/{{ $tls.certFilename }}
            - --tls-key-file
            - /etc/aikv/tls/{{ $tls.certKeyFilename }}
            - --tls-ca-cert-file
            - /etc/aikv/tls/{{ $tls.certCAFilename }}
            - --tls-auth-clients
            - {{ include "aikv.optionValue" $tls.authClients | quote }}
            - --tls-cluster
            - "yes"
            - --tls-auto-reload-interval
            - "10"
            {{- if $standby.enabled }}
            - --tls-replication
            - "yes"
            {{- end }}
            {{- end }}
            - {{ print "--" $portSuffix }}
            - {{ include "aikv.nodePort" . | quote }}
            {{- if $isCluster }}
            - --cluster-port
            - "17000"
            - --cluster-mode
            - {{ .Values.mode }}
            {{- if eq .Values.mode "ha" }}
            - {{ print "--service-" $portSuffix }}
            - "6379"
            {{- else }}
            - --shutdown-on-sigterm
            - failover
            - --cluster-wide-settings
            - "yes"
            {{- end }}
            - --cluster-seeds
            - {{ $name }}-nodes.{{ include "aikv.domain" . }}
            {{- end }}
            {{- if .Values.service.readers.enabled }}
            - {{ print "--reader-" $portSuffix }}
            - "6390"
            {{- end }}
            {{- with .Values.sentinelPort }}
            - {{ print "--sentinel-" $portSuffix }}
            - {{ quote . }}
            {{- end }}
            {{- $podHost := printf "$(POD_NAME).%s-nodes.%s" $name (include "aikv.domain" .) }}
            {{- with empty .Values.sentinelPort | ternary (include "aikv.clientHost" .) $podHost }}
            - --cluster-announce-hostname
            - {{ quote . }}
            - --cluster-preferred-endpoint-type
            - hostname
            {{- end }}
            {{- if $aclSecret }}
            - --aclfile
            - /etc/aikv/acl/users.acl
            {{- end }}
            {{- range .Values.disableCommands }}
            - {{ printf `--rename-command %s ""` . | quote }}
            {{- end }}
            {{- range $option, $value := .Values.config }}
            - --{{ $option }}
            - {{ include "aikv.optionValue" $value | quote }}
            {{- end }}
          env:
            {{- if .Values.sentinelPort }}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- end }}
            {{- if $isCluster }}
            # Behind a service mesh or a source NAT, the other nodes cannot observe this address.
            - {name: AIKV_CLUSTER_ANNOUNCE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - name: AIKV_CLUSTER_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['{{ .Values.zones.label }}']"}
            - {name: AIKV_CLUSTER_SECRET_FILE, value: /etc/aikv/secrets/cluster-secret}
            - name: AIKV_CLUSTER_INITIAL_NODES
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: replicas}
            - name: AIKV_CLUSTER_SHARDS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: shards}
            {{- end }}
            {{- if .Values.auth.enabled }}
            - {name: AIKV_REQUIREPASS_FILE, value: /etc/aikv/auth/{{ include "aikv.passwordKey" . }}}
            - {name: AIKV_SECOND_PASSWORD_FILE, value: /etc/aikv/auth/second-password}
            {{- else }}
            - {name: AIKV_DEFAULT_PROTECTED_MODE, value: "no"}
            {{- end }}
            {{- if $standby.existingSecret }}
            - name: AIKV_MASTERAUTH
              valueFrom:
                secretKeyRef: {name: {{ $standby.existingSecret | quote }}, key: password}
            {{- else if and $standby.enabled .Values.auth.enabled }}
            - {name: AIKV_MASTERAUTH_FILE, value: /etc/aikv/auth/{{ include "aikv.passwordKey" . }}}
            {{- end }}
            {{- with dig "limits" "memory" "" (.Values.resources | default dict) }}
            # The last quarter of the limit is for snapshots, logs and client buffers.
            - {name: AIKV_DEFAULT_MAXMEMORY, value: {{ div (mul (include "aikv.bytes" .) 3) 4 | quote }}}
            {{- end }}
            - {name: AIKV_DEFAULT_ENGINE, value: {{ ternary "aidb" "memory" .Values.persistence.enabled }}}
            {{- if not .Values.persistence.enabled }}
            - {name: AIKV_DEFAULT_SAVE, value: ""}
            {{- end }}
            # The probes need this address, whatever config.bind says.
            - {name: AIKV_METRICS_HOST, value: "::"}
            - {name: AIKV_METRICS_PASSWORD_FILE, value: /etc/aikv/secrets/metrics-password}
            {{- include "aikv.clientEnv" . | nindent 12 }}
          ports:
            - {name: redis, containerPort: 6379}
            {{- if .Values.service.readers.enabled }}
            - {name: reader, containerPort: 6390}
            {{- end }}
            {{- with .Values.sentinelPort }}
            - {name: sentinel, containerPort: {{ . }}}
            {{- end }}
            {{- if eq .Values.mode "ha" }}
            - {name: node, containerPort: {{ include "aikv.nodePort" . }}}
            {{- end }}
            {{- if $isCluster }}
            - {name: cluster, containerPort: 17000}
            {{- end }}
            - {name: metrics, containerPort: 8379}
          # /livez succeeds while a node loads data or waits for other nodes. A restart would help with neither.
          # Unlike /health, /readyz does not depend on other shards.
          {{- range $probe, $path := dict "startup" "/livez" "liveness" "/livez" "readiness" "/readyz" }}
          {{- $settings := get $.Values (print $probe "Probe") }}
          {{- if $settings.enabled }}
          {{ $probe }}Probe:
            httpGet: {path: {{ $path }}, port: metrics}
            {{- omit $settings "enabled" | toYaml | nindent 12 }}
          {{- end }}
          {{- end }}
          lifecycle:
            # Keep serving until the Service has stopped sending new connections to this pod.
            preStop:
              exec: {command: [sleep, "5"]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /etc/aikv/secrets, readOnly: true}
            {{- if $aclSecret }}
            - {name: aikv-acl, mountPath: /etc/aikv/acl, readOnly: true}
            {{- end }}
            {{- include "aikv.clientMounts" . | nindent 12 }}
        {{- with .Values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              # Without one of these keys, the pod does not start, and its events name the key.
              - secret:
                  name: {{ include "aikv.secretName" . }}
                  items:
                    - {key: {{ include "aikv.metricsKey" . }}, path: metrics-password}
                    {{- if $isCluster }}
                    - {key: cluster-secret, path: cluster-secret}
                    {{- end }}
              # The later source wins, so a key metrics-password applies whenever it exists.
              - secret: {name: {{ include "aikv.secretName" . }}}
        {{- with $aclSecret }}
        - name: aikv-acl
          secret: {secretName: {{ . }}, defaultMode: 0440, items: [{key: users.acl, path: users.acl}]}
        {{- end }}
        {{- include "aikv.clientVolumes" (list . "node") | nindent 8 }}
  {{- if not .Values.persistence.enabled }}
        - {name: data, emptyDir: {}}
  {{- else if .Values.persistence.existingClaim }}
        - name: data
          persistentVolumeClaim: {claimName: {{ .Values.persistence.existingClaim | quote }}}
  {{- else }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # Kubernetes refuses to change this, which also stops the tools that use `helm template`.
        labels: {aikv/mode: {{ .Values.mode }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with include "aikv.storageClass" . }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
