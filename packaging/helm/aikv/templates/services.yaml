# The address for clients. Only ready pods receive connections.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list . .Values.service.annotations) }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "aikv.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: {{ .Values.service.port }}, targetPort: redis}
    {{- with .Values.sentinelPort }}
    - {name: sentinel, port: {{ . }}, targetPort: sentinel}
    {{- end }}
{{- if .Values.service.readers.enabled }}
---
# The address for reads, which every pod serves from its own data.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aikv.name" . }}-readers
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list . .Values.service.readers.annotations) }}
spec:
  type: {{ .Values.service.readers.type }}
  selector: {{- include "aikv.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: {{ .Values.service.port }}, targetPort: reader}
{{- end }}
---
# The name through which nodes find each other. They must do so before any of them can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aikv.name" . }}-nodes
  labels:
    {{- include "aikv.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
  annotations: {{ include "aikv.annotations" (list .) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "aikv.selector" . | nindent 4 }}
  ports:
    - {name: node, port: {{ include "aikv.nodePort" . }}}
    {{- if ne .Values.mode "standalone" }}
    - {name: cluster, port: 17000}
    {{- end }}
    {{- with .Values.sentinelPort }}
    - {name: redis, port: 6379}
    - {name: sentinel, port: {{ . }}}
    {{- end }}
    - {name: metrics, port: 8379}
{{- if include "aikv.clientHost" . }}
{{- $perPod := .Values.service.perPod }}
{{- range until (int (include "aikv.replicas" .)) }}
{{- $pod := printf "%s-%d" (include "aikv.name" $) . }}
---
# The address to which clients are redirected. The cluster decides when that happens, and not the readiness.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "aikv.labels" $ | nindent 4 }}
  annotations: {{ include "aikv.annotations" (list $ $perPod.annotations) }}
spec:
  type: {{ $perPod.type }}
  publishNotReadyAddresses: true
  selector: {{- include "aikv.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - name: redis
      port: {{ add $perPod.firstPort . }}
      targetPort: redis
      {{- if eq $perPod.type "NodePort" }}
      nodePort: {{ add $perPod.firstPort . }}
      {{- end }}
{{- end }}
{{- end }}
