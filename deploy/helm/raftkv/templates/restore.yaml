{{- $name := include "raftkv.name" . }}
{{- $claim := .Values.restore.fromVolume | default (print "data-" $name "-0") }}
{{- if .Values.restore.fromBackup }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels: {{- include "raftkv.selector" . | nindent 4 }}
  annotations:
    # The first pod takes over this volume after the restore.
    helm.sh/resource-policy: keep
spec: {{- include "raftkv.claimSpec" . | nindent 2 }}
{{- end }}
{{- if or .Values.restore.fromBackup .Values.restore.fromVolume }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftkv-restore
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - {{ include "raftkv.container" . | indent 10 | trim }}
          {{- if .Values.restore.fromBackup }}
          args: [restore, {{ quote .Values.restore.fromBackup }}, --data-dir=/var/lib/raftkv{{ range .Values.restore.args }}, {{ quote . }}{{ end }}]
          {{- else }}
          args: [recover, --yes, --data-dir=/var/lib/raftkv]
          {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: {{ quote $claim }}
        {{- include "raftkv.volumes" . | nindent 8 }}
{{- end }}
