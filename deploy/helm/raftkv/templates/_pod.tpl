{{/* The parts that the members, the restore Job and the pod of a command have in common. */}}

{{- define "raftkv.pod" -}}
serviceAccountName: {{ include "raftkv.name" . }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- /* A peer's name has three dots. With a lower ndots, musl would skip the search path. */}}
dnsConfig:
  options: [{name: ndots, value: "5"}]
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftkv.container" -}}
name: raftkv
image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
resources: {{- toYaml .Values.resources | nindent 2 }}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
  {{- /* The image listens only on IPv4 by default. An empty value makes it listen on IPv6, too. */}}
  - name: RAFTKV_LISTEN
    value: ""
  {{- if .Values.security.enabled }}
  {{- /* Unlike a flag, the variable also reaches the commands of `kubectl exec`. */}}
  - name: RAFTKV_SECRET_FILE
    value: /etc/raftkv/secret
  {{- end }}
  {{- with .Values.extraEnv }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with .Values.backup.credentialsSecret }}
envFrom:
  - secretRef:
      name: {{ . | quote }}
{{- end }}
volumeMounts:
  - name: data
    mountPath: /var/lib/raftkv
  - name: tmp
    mountPath: /tmp
  {{- if .Values.security.enabled }}
  - name: secret
    mountPath: /etc/raftkv
    readOnly: true
  {{- end }}
  {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- define "raftkv.volumes" -}}
- name: tmp
  emptyDir: {}
{{- if .Values.security.enabled }}
- name: secret
  secret:
    secretName: {{ include "raftkv.secretName" . | quote }}
    {{- /* 0440: the file belongs to root and to the fsGroup. */}}
    defaultMode: 288
{{- end }}
{{- with .Values.extraVolumes }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}
