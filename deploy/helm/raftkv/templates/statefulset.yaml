{{- $name := include "raftkv.name" . }}
{{- $scheme := include "raftkv.scheme" . | upper -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  replicas: {{ if or .Values.restore.fromBackup .Values.restore.fromVolume }}0{{ else }}{{ .Values.replicaCount }}{{ end }}
  serviceName: {{ $name }}-peers
  # No member is ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raftkv.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftkv.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "raftkv.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "raftkv.selector" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "raftkv.selector" . | nindent 14 }}
      containers:
        - {{ include "raftkv.container" . | indent 10 | trim }}
          # A member finds its entry by its host name. Without --id, a bootstrap takes all listed
          # members, so new or wiped pods cannot form a second cluster.
          args:
            - serve
            - --data-dir=/var/lib/raftkv
            - --cluster={{ include "raftkv.peerUrls" . }}
            {{- if .Values.security.enabled }}
            - {{ print "--tls-name=" (include "raftkv.certificateNames" .) | quote }}
            {{- end }}
            {{- if .Values.redis.enabled }}
            - --listen-redis={{ .Values.redis.listenAddress }}:6379
            {{- end }}
            {{- range $key, $value := omit .Values.backup "credentialsSecret" }}
            {{- include "raftkv.argument" (list (print "backup-" $key) $value) | nindent 12 }}
            {{- end }}
            {{- range $flag, $value := .Values.settings }}
            {{- include "raftkv.argument" (list $flag $value) | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 9121}
            - {name: peer, containerPort: 9021}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 6379}
            {{- end }}
          # /livez needs no quorum, so a member that waits for its peers is not restarted. A
          # starting member holds requests for 5 s.
          startupProbe:
            httpGet: {path: /livez, port: client, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: client, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          # The Service needs a moment to stop sending new connections to a terminating pod.
          lifecycle:
            preStop:
              sleep: {seconds: 3}
      volumes: {{- include "raftkv.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec: {{- include "raftkv.claimSpec" . | nindent 8 }}
