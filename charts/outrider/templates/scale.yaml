{{- /* Before an upgrade or a rollback lowers a number of pods, a Job asks the reconciler to remove them, and waits. */}}
{{- $roles := include "outrider.reconciler.roles" . | fromJsonArray }}
{{- if $roles }}
{{- /* A rollback runs the hooks of the revision that it returns to, so every revision has one. */}}
{{- $hook := "pre-rollback" }}
{{- range $role := $roles }}
{{- $installed := lookup "apps/v1" "StatefulSet" $.Release.Namespace (include "outrider.set" (list $ $role)) }}
{{- if lt (int (index $.Values $role).replicas) (int (dig "spec" "replicas" 0 $installed)) }}
{{- if not (lookup "apps/v1" "Deployment" $.Release.Namespace (include "outrider.reconciler" $)) }}
{{- fail (printf "the installed release has no reconciler to remove %s pods safely; nothing was changed. Upgrade with the present %s.replicas first, then lower it" $role $role) }}
{{- end }}
{{- $hook = "pre-rollback,pre-upgrade" }}
{{- end }}
{{- end }}
{{- $name := printf "%s-scale-in" (include "outrider.fullname" .) }}
{{- include "outrider.account" (dict "root" . "name" $name "component" "scale" "rules" (include "outrider.sets.rule" .) "hook" $hook) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "scale") | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "outrider.podLabels" (list . "scale") | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      restartPolicy: Never
      {{- include "outrider.pod" (list . "coordinator") | nindent 6 }}
      containers:
        - name: scale
          {{- include "outrider.job.container" . | nindent 10 }}
          args:
            - fabric
            - kubernetes-scale-in
            {{- /* Storage first: only its request can be refused for good. */}}
            {{- range $role := reverse $roles }}
            - {{ include "outrider.set" (list $ $role) }}={{ (index $.Values $role).replicas }}
            {{- end }}
{{- end }}
