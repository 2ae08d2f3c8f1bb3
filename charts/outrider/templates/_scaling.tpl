{{/* `--reuse-values` brings no defaults for keys that the installed release lacks, so newer keys are read with `dig`. */}}

{{/* The Secret with the reconciler's identity. Empty: there is no reconciler. */}}
{{- define "outrider.reconciler.identity" -}}
{{- dig "scaling" "operatorSecret" "" .Values.storage | default (ternary (include "outrider.operatorSecret" .) "" (empty .Values.fabric)) -}}
{{- end -}}

{{/* The roles whose pods the reconciler adds and removes, as a JSON list. */}}
{{- define "outrider.reconciler.roles" -}}
{{- if not (include "outrider.reconciler.identity" .) -}}[]
{{- else if dig "scaling" "enabled" true .Values.storage -}}["coordinator", "storage"]
{{- else -}}["coordinator"]
{{- end -}}
{{- end -}}

{{/* Number of pods of a role that have a configuration file and an address, which bounds `kubectl scale`. Takes (list $ role). */}}
{{- define "outrider.slots" -}}
{{- $values := index (index . 0).Values (index . 1) -}}
{{- $slots := int $values.replicas -}}
{{- if eq (index . 1) "storage" -}}
{{- $limit := int (dig "scaling" "maxReplicas" 0 $values) -}}
{{- if $limit -}}
{{- $slots = max $slots $limit -}}
{{- else if ne $values.expose.type "LoadBalancer" -}}
{{- $slots = mul 8 (div (add $slots 7) 8) -}}
{{- $coordinators := (index . 0).Values.coordinator.expose -}}
{{- $freePorts := sub $coordinators.nodePortBase $values.expose.nodePortBase -}}
{{- if and (eq $values.expose.type $coordinators.type) (eq $coordinators.type "NodePort") (gt $freePorts 0) -}}
{{- $slots = max (int $values.replicas) (min $slots $freePorts) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $slots -}}
{{- end -}}

{{/* The Secret with the recovery kit, while the coordinators are being recovered. */}}
{{- define "outrider.recoveryKit" -}}
{{- dig "kitSecret" "" (default dict .Values.recovery) -}}
{{- end -}}
