{{/*
A pod for one command, with the members' credentials and extra volumes, but its own memory.

The command runs through `kubectl exec`, because `kubectl run` attaches too late for its first
output. The image has no `sleep`, so the container waits for an input that never arrives.
*/}}
{{- define "raftkv.commandPod" -}}
{{- $container := include "raftkv.container" . | fromYaml }}
{{- $service := print (include "raftkv.name" .) "." .Release.Namespace ".svc:9121" }}
{{- $env := prepend $container.env (dict "name" "RAFTKV_ENDPOINTS" "value" $service) }}
{{- $idle := dict "args" (list "txn" "-") "stdin" true "env" $env -}}
apiVersion: v1
kind: Pod
metadata:
  generateName: {{ include "raftkv.name" . }}-command-
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.commandSelector" . | nindent 4 }}
    {{- with .Values.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "raftkv.pod" . | nindent 2 }}
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  # Ends a pod that a killed shell has left behind.
  activeDeadlineSeconds: 86400
  containers:
    - {{ merge $idle $container | toJson }}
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
  # For `raftkv_pod` in docs/kubernetes.md.
  manifest: {{ include "raftkv.commandPod" . | fromYaml | toJson | quote }}
