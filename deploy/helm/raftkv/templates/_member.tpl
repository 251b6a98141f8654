{{/* The `spec` of a member's pod. */}}
{{- define "raftkv.memberSpec" -}}
{{- $scheme := include "raftkv.scheme" . | upper -}}
{{ include "raftkv.pod" . }}
affinity:
  podAntiAffinity:
    {{- if eq .Values.antiAffinity "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- include "raftkv.selector" . | nindent 12 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "raftkv.selector" . | nindent 14 }}
    {{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "raftkv.selector" . | nindent 8 }}
containers:
  - {{ include "raftkv.container" . | indent 4 | trim }}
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
      {{- include "raftkv.argument" (list (print "backup-" $key) $value) | nindent 6 }}
      {{- end }}
      {{- range $flag, $value := .Values.settings }}
      {{- include "raftkv.argument" (list $flag $value) | nindent 6 }}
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
volumes: {{- include "raftkv.volumes" . | nindent 2 }}
{{- end }}

{{/* Changes with every value that restarts the members. It shows which pods have old values. */}}
{{- define "raftkv.memberChecksum" -}}
{{ list (include "raftkv.memberSpec" .) .Values.podLabels .Values.podAnnotations | toJson | sha256sum }}
{{- end }}

{{/* Renders "true" if the pod, a result of `lookup`, is ready. */}}
{{- define "raftkv.isReady" -}}
{{- range dig "status" "conditions" list . }}
{{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
{{- end }}
{{- end }}

{{/* Renders what the member with this pod `spec` speaks: "plaintext", "TLS" or "both". */}}
{{- define "raftkv.protocols" -}}
{{- $json := toJson .containers }}
{{- if not (contains "--cluster=https://" $json) }}plaintext
{{- else if regexMatch `"--allow-plain=true"|"RAFTKV_ALLOW_PLAIN","value":"true"` $json }}both
{{- else }}TLS
{{- end }}
{{- end }}
