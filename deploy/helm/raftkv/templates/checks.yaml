{{- /* Rejects what values.schema.json cannot detect or explain. This file renders nothing. */}}
{{- $name := include "raftkv.name" . }}
{{- $namespace := .Release.Namespace }}

{{- if gt (len $name) 52 }}
{{- fail (printf "the name %s is too long for a StatefulSet; use a release name of at most 45 characters" $name) }}
{{- end }}

{{- range list "id" "cluster" "join" "advertise-peer" "listen-peer" "port" "listen" "data-dir" "temporary" }}
{{- if hasKey $.Values.settings . }}
{{- fail (printf "settings.%s is not allowed: the chart sets the membership, the ports and the data directory" .) }}
{{- end }}
{{- end }}
{{- range $flag, $value := dict "secret-file" "security.existingSecret" "tls-name" "security.extraNames" "backup-to" "backup.to" "backup-interval" "backup.interval" "backup-retention" "backup.retention" "backup-recipients" "backup.recipients" "listen-redis" "redis.enabled" }}
{{- if hasKey $.Values.settings $flag }}
{{- fail (printf "settings.%s is not allowed; set %s instead" $flag $value) }}
{{- end }}
{{- end }}

{{- /* A member whose pod is deleted still counts toward the quorum. A removed one is never ready. */}}
{{- $replicas := lookup "apps/v1" "StatefulSet" $namespace $name | dig "spec" "replicas" 0 }}
{{- range untilStep (int .Values.replicaCount) (int $replicas) 1 }}
{{- $pod := print $name "-" . }}
{{- range lookup "v1" "Pod" $namespace $pod | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "replicaCount is %v, but %s is still a member. Set replicaCount=%v, or run `raftkv member remove` first: see \"Shrink\" in docs/kubernetes.md" $.Values.replicaCount $pod $replicas) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The old volumes would start the old cluster beside the restored one. */}}
{{- with .Values.restore }}
{{- if and .fromBackup .fromVolume }}
{{- fail "set either restore.fromBackup or restore.fromVolume, not both" }}
{{- end }}
{{- if or .fromBackup .fromVolume }}
{{- if $.Release.IsUpgrade }}
{{- fail "a restore needs a new release (helm install). To start the members after a restore, upgrade with --reset-values and without restore.fromBackup and restore.fromVolume" }}
{{- end }}
{{- $claims := list }}
{{- range until (int $.Values.replicaCount) }}
{{- $claims = append $claims (print "data-" $name "-" .) }}
{{- end }}
{{- if and .fromVolume (not (has .fromVolume $claims)) }}
{{- fail (printf "restore.fromVolume is %s, but must be one of %s" .fromVolume (join ", " $claims)) }}
{{- end }}
{{- range without $claims .fromVolume }}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace . }}
{{- fail (printf "the volume %s may hold the old cluster; delete it before the restore" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* After a failed restore, the members would bootstrap an empty cluster. */}}
{{- with lookup "batch/v1" "Job" $namespace (print $name "-restore") }}
{{- if and $.Release.IsUpgrade (not (dig "status" "succeeded" 0 .)) }}
{{- fail (printf "the restore has not succeeded; see `kubectl logs job/%s-restore`" $name) }}
{{- end }}
{{- end }}
