{{- range $role := list "coordinator" "storage" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrider.set" (list $ $role) }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ $role) | nindent 4 }}
data:
  {{- /* One file a pod: the pod's name picks it on the command line. */}}
  {{- range $i := until (int (include "outrider.slots" (list $ $role))) }}
  {{ include "outrider.set" (list $ $role) }}-{{ $i }}.toml: |
    {{- include (printf "outrider.config.%s" $role) (list $ $role $i) | nindent 4 }}
  {{- end }}
{{- end }}
---
# Raft never reuses the id of a removed member. When the reconciler removes one, it overrides these two variables in the
# ConfigMap {{ include "outrider.membersConfigMap" . }}, so that the pod returns as a new member with an empty folder.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrider.membersConfigMap" . }}-defaults
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "coordinator") | nindent 4 }}
data:
  {{- range $i := until 5 }}
  OUTRIDER_MEMBER_{{ $i }}_ID: "{{ add $i 1 }}"
  OUTRIDER_MEMBER_{{ $i }}_SUBDIR: ""
  {{- end }}
