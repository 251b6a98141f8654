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

{{- $statefulSet := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $replicas := dig "spec" "replicas" 0 $statefulSet }}

{{- /* Kubernetes would reject only the StatefulSet, after Helm has changed the disruption budget. */}}
{{- with dig "metadata" "annotations" "raftkv/persistence" "" $statefulSet }}
{{- if ne . (include "raftkv.persistence" $) }}
{{- fail (printf "a StatefulSet cannot change its volumes, so persistence must stay %s. To start over with other volumes, uninstall the release and delete its volumes: see \"Uninstall\" in docs/kubernetes.md" .) }}
{{- end }}
{{- end }}

{{- /* A member whose pod is deleted still counts toward the quorum. A removed one is never ready. */}}
{{- range untilStep (int .Values.replicaCount) (int $replicas) 1 }}
{{- $pod := print $name "-" . }}
{{- if lookup "v1" "Pod" $namespace $pod | include "raftkv.isReady" }}
{{- fail (printf "replicaCount is %v, but %s is still a member. Set replicaCount=%v, or run `raftkv member remove` first: see \"Shrink\" in docs/kubernetes.md" $.Values.replicaCount $pod $replicas) }}
{{- end }}
{{- end }}

{{- /*
A restarted member must reach the majority that Kubernetes restarts last. Only ready pods count, so
that the values of a release that does not work can always be corrected. A single member needs no
peer to turn TLS on.
*/}}
{{- $next := include "raftkv.memberSpec" . | fromYaml | include "raftkv.protocols" }}
{{- $hasPeers := gt (max $replicas .Values.replicaCount) 1 }}
{{- range until (div (add1 $replicas) 2 | int) }}
{{- $pod := lookup "v1" "Pod" $namespace (print $name "-" .) }}
{{- if include "raftkv.isReady" $pod }}
{{- $current := include "raftkv.protocols" $pod.spec }}
{{- if and (eq $current "plaintext") (eq $next "TLS") $hasPeers }}
{{- fail (printf "%s runs without TLS, so a member with security.enabled=true could not reach it. Upgrade with security.enabled=true and settings.allow-plain=true, wait for the rollout, enable authentication, and then upgrade without settings.allow-plain: see \"Turn security on or off\" in docs/kubernetes.md" $pod.metadata.name) }}
{{- else if and (eq $current "TLS") (eq $next "plaintext") }}
{{- fail (printf "%s requires TLS, so security cannot be turned off in one step. Upgrade with security.enabled=true and settings.allow-plain=true, wait for the rollout, run `raftkv auth disable`, and then set security.enabled=false: see \"Turn security on or off\" in docs/kubernetes.md" $pod.metadata.name) }}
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
