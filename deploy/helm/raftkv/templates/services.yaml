apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if .Values.redis.enabled }}
  # The cursor of a Redis SCAN works only on the member that issued it.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP: {timeoutSeconds: 86400}
  {{- end }}
  selector: {{- include "raftkv.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 9121, targetPort: client}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 6379, targetPort: redis}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}-peers
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Members must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "raftkv.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 9121, targetPort: client}
    - {name: peer, port: 9021, targetPort: peer}
