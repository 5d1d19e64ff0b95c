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
    - {name: metrics, port: 8379}
