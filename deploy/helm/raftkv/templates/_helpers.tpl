{{/* The name of the StatefulSet and of the client Service. It is part of the peer URLs. */}}
{{- define "raftkv.name" -}}
{{ contains "raftkv" .Release.Name | ternary .Release.Name (print .Release.Name "-raftkv") }}
{{- end }}

{{/* The domain of the pods. Their DNS search path adds the cluster domain. */}}
{{- define "raftkv.podDomain" -}}
{{ include "raftkv.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "raftkv.scheme" -}}
{{ .Values.security.enabled | ternary "https" "http" }}
{{- end }}

{{- define "raftkv.secretName" -}}
{{ .Values.security.existingSecret | default (include "raftkv.name" .) }}
{{- end }}

{{/* Selects the members. It leaves out the pod of the restore Job. */}}
{{- define "raftkv.selector" -}}
app.kubernetes.io/name: raftkv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "raftkv.commandSelector" -}}
app.kubernetes.io/name: raftkv-command
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "raftkv.labels" -}}
{{ include "raftkv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "raftkv.peerUrls" -}}
{{- range $pod := until (int .Values.replicaCount) }}
{{- if $pod }},{{ end -}}
{{ include "raftkv.scheme" $ }}://{{ include "raftkv.name" $ }}-{{ $pod }}.{{ include "raftkv.podDomain" $ }}:9021
{{- end }}
{{- end }}

{{/* Every form of the client Service's name and of the pod's name. */}}
{{- define "raftkv.certificateNames" -}}
{{- $names := list }}
{{- $name := include "raftkv.name" . }}
{{- range $host := list $name (print $name "-peers") (print "$(POD_NAME)." $name "-peers") }}
{{- $names = append $names $host }}
{{- range list $.Release.Namespace "svc" $.Values.clusterDomain }}
{{- $host = print $host "." . }}
{{- $names = append $names $host }}
{{- end }}
{{- end }}
{{- concat $names .Values.security.extraNames | join "," }}
{{- end }}

{{- define "raftkv.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}

{{/* The values that a StatefulSet cannot change, as JSON. A null storage class equals an empty one. */}}
{{- define "raftkv.persistence" -}}
{{- dict "size" .Values.persistence.size "storageClass" (.Values.persistence.storageClass | default "") | toJson }}
{{- end }}

{{/*
The item of `args` for a flag and its value. Null and an empty list leave the flag unset, so
values.schema.json rejects them for a protective flag.
*/}}
{{- define "raftkv.argument" -}}
{{- $prefix := print "--" (first .) "=" }}
{{- $value := last . }}
{{- if kindIs "slice" $value }}
{{- if $value }}- {{ print $prefix (join "," $value) | quote }}{{ end }}
{{- else if kindIs "string" $value -}}
- {{ print $prefix $value | quote }}
{{- else if not (kindIs "invalid" $value) -}}
- {{ print $prefix (toJson $value) | quote }}
{{- end }}
{{- end }}
