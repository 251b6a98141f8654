{{/* A pod for one command, with the members' credentials and extra volumes, but its own memory. */}}
{{- define "raftkv.commandPod" -}}
{{- $container := include "raftkv.container" . | fromYaml }}
{{- $service := print (include "raftkv.name" .) "." .Release.Namespace ".svc:9121" }}
{{- $env := prepend $container.env (dict "name" "RAFTKV_ENDPOINTS" "value" $service) -}}
metadata:
  labels:
    {{- include "raftkv.commandSelector" . | nindent 4 }}
    {{- with .Values.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "raftkv.pod" . | nindent 2 }}
  containers:
    - {{ set $container "env" $env | toJson }}
  volumes:
    - name: data
      emptyDir: {}
    {{- include "raftkv.volumes" . | nindent 4 }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftkv.name" . }}-command
  labels: {{- include "raftkv.labels" . | nindent 4 }}
data:
  # For `kubectl run raftkv --overrides`. The pod must have the name of its container.
  pod: {{ include "raftkv.commandPod" . | fromYaml | toJson | quote }}
