{{- $name := include "raftkv.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
  annotations:
    raftkv/persistence: {{ include "raftkv.persistence" . | quote }}
spec:
  replicas: {{ if or .Values.restore.fromBackup .Values.restore.fromVolume }}0{{ else }}{{ .Values.replicaCount }}{{ end }}
  serviceName: {{ $name }}-peers
  # No member is ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds | default 0 | int }}
  selector:
    matchLabels: {{- include "raftkv.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftkv.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        raftkv/values-checksum: {{ include "raftkv.memberChecksum" . | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec: {{- include "raftkv.memberSpec" . | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec: {{- include "raftkv.claimSpec" . | nindent 8 }}
