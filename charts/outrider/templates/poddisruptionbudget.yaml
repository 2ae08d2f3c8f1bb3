{{- if .Values.podDisruptionBudget.enabled }}
{{- range $role := list "coordinator" "storage" }}
---
# A drain may take one at a time: the Raft quorum and min_durable survive that.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "outrider.set" (list $ $role) }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ $role) | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "outrider.selector" (list $ $role) | nindent 6 }}
{{- end }}
{{- end }}
