{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "raftkv.selector" . | nindent 6 }}
  # Egress stays open, because the chart does not know the addresses of DNS and S3.
  policyTypes: [Ingress]
  ingress:
    # Commands such as `raftkv status` in one pod call the client ports of the others.
    - ports:
        - port: 9021
        - port: 9121
      from:
        - podSelector:
            matchLabels: {{- include "raftkv.selector" . | nindent 14 }}
    - ports:
        - port: 9121
        {{- if .Values.redis.enabled }}
        - port: 6379
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels: {{- include "raftkv.commandSelector" $ | nindent 14 }}
      {{- end }}
{{- end }}
