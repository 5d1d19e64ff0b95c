{{- include "aikv.validate" . -}}
{{- $name := include "aikv.name" . -}}
{{- $isCluster := ne .Values.mode "standalone" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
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
      labels: {{- include "aikv.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "aikv.podSettings" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      affinity:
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
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.zones.spread "required") }}
          labelSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
      containers:
        - name: aikv
          {{- include "aikv.containerSettings" . | nindent 10 }}
          args:
            - aikv
            - --port
            - {{ include "aikv.nodePort" . | quote }}
            {{- if $isCluster }}
            - --cluster-port
            - "17000"
            - --cluster-mode
            - {{ .Values.mode }}
            {{- if eq .Values.mode "single" }}
            - --service-port
            - "6379"
            {{- else }}
            - --cluster-shards
            - {{ .Values.shards | quote }}
            - --shutdown-on-sigterm
            - failover
            {{- end }}
            - --cluster-initial-nodes
            - {{ include "aikv.replicas" . | quote }}
            - --cluster-seeds
            - {{ $name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
            {{- end }}
            {{- range $option, $value := .Values.config }}
            - --{{ $option }}
            - {{ include "aikv.optionValue" $value | quote }}
            {{- end }}
          env:
            {{- if $isCluster }}
            - name: AIKV_CLUSTER_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['{{ .Values.zones.label }}']"}
            - {name: AIKV_CLUSTER_SECRET_FILE, value: /etc/aikv/secrets/cluster-secret}
            {{- end }}
            - {name: AIKV_REQUIREPASS_FILE, value: /etc/aikv/secrets/password}
            - {name: AIKV_METRICS_PASSWORD_FILE, value: /etc/aikv/secrets/metrics-password}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: redis, containerPort: 6379}
            {{- if eq .Values.mode "single" }}
            - {name: node, containerPort: {{ include "aikv.nodePort" . }}}
            {{- end }}
            {{- if $isCluster }}
            - {name: cluster, containerPort: 17000}
            {{- end }}
            - {name: metrics, containerPort: 8379}
          # /livez succeeds while a node loads data or waits for other nodes. A restart would help with neither.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Unlike /health, /readyz does not depend on other shards. The threshold outlasts an election.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # Keep serving until the Service has stopped sending new connections to this pod.
            preStop:
              exec: {command: [sleep, "5"]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /etc/aikv/secrets, readOnly: true}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: secrets
          secret:
            secretName: {{ include "aikv.secretName" . }}
            defaultMode: 0440
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
