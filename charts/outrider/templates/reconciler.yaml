{{- /* Keeps the fabric in step with its StatefulSets, whatever changes them. */}}
{{- $roles := include "outrider.reconciler.roles" . | fromJsonArray }}
{{- if $roles }}
{{- $name := include "outrider.reconciler" . }}
{{- $identity := include "outrider.reconciler.identity" . }}
{{- $rules := list (include "outrider.sets.rule" .) (include "outrider.reconciler.rules" .) }}
{{- if not .Values.fabric }}
{{- $rules = append $rules (include "outrider.fabric.rules" (list . (list "get" "patch"))) }}
{{- end }}
{{- include "outrider.account" (dict "root" . "name" $name "component" "reconciler" "rules" (join "\n" $rules)) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "reconciler") | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "outrider.selector" (list . "reconciler") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "outrider.podLabels" (list . "reconciler") | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      {{- include "outrider.pod" (list . "coordinator") | nindent 6 }}
      containers:
        - name: reconciler
          {{- include "outrider.job.container" . | nindent 10 }}
          args:
            - fabric
            - kubernetes-reconcile
            - --coordinator-set={{ include "outrider.set" (list . "coordinator") }}
            - --storage-set={{ include "outrider.set" (list . "storage") }}
            - --members={{ include "outrider.membersConfigMap" . }}
            - --identity-secret={{ $identity }}
            {{- range $i := until (int .Values.coordinator.replicas) }}
            - --peer={{ include "outrider.peer" (list $ $i) }}
            {{- end }}
            {{- if .Values.fabric }}
            - --external-secrets
            {{- end }}
            {{- if not (has "storage" $roles) }}
            - --manual-storage
            {{- end }}
            {{- include "outrider.fabric.args" (list . (include "outrider.slots" (list . "storage"))) | nindent 12 }}
          volumeMounts:
            - name: keys
              mountPath: /tmp
      volumes:
        - name: keys
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
{{- end }}

{{- define "outrider.reconciler.rules" -}}
- apiGroups: [""]
  resources: [secrets]
  verbs: [get]
  resourceNames: [{{ include "outrider.reconciler.identity" . }}]
# To explain why a pod is not scheduled.
- apiGroups: [""]
  resources: [pods]
  verbs: [get]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [create]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, patch]
  resourceNames: [{{ include "outrider.membersConfigMap" . }}]
{{- end -}}
