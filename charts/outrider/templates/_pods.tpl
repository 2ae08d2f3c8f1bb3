{{/* What the pods of the Jobs and of the reconciler have in common. */}}
{{- define "outrider.job.pod" -}}
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile:
    type: RuntimeDefault
{{- end -}}

{{/* The same for their containers, and for init containers. */}}
{{- define "outrider.job.container" -}}
image: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 128Mi}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* A ServiceAccount with a Role. Takes a dict: root, name, component, rules (YAML), and hook if it serves a Helm hook. */}}
{{- define "outrider.account" -}}
{{- range $kind := list "ServiceAccount" "Role" "RoleBinding" }}
---
apiVersion: {{ ternary "v1" "rbac.authorization.k8s.io/v1" (eq $kind "ServiceAccount") }}
kind: {{ $kind }}
metadata:
  name: {{ $.name }}
  namespace: {{ $.root.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $.root $.component) | nindent 4 }}
  {{- with $.hook }}
  annotations:
    helm.sh/hook: {{ . }}
    helm.sh/hook-weight: {{ ternary "-1" "-2" (eq $kind "RoleBinding") | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  {{- end }}
{{- if eq $kind "ServiceAccount" }}
automountServiceAccountToken: false
{{- else if eq $kind "Role" }}
rules:
  {{- $.rules | nindent 2 }}
{{- else }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $.name }}
subjects:
  - kind: ServiceAccount
    name: {{ $.name }}
    namespace: {{ $.root.Release.Namespace }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Rules for making the fabric's Secrets. Takes (list $ verbs), the verbs for those that exist. */}}
{{- define "outrider.fabric.rules" -}}
{{- $root := index . 0 -}}
{{- $secrets := list (include "outrider.fabricSecret" $root) (include "outrider.kekSecret" $root) (include "outrider.operatorSecret" $root) }}
{{- $claims := list }}
{{- range $role := list "coordinator" "storage" }}
{{- range $i := until (int (include "outrider.slots" (list $root $role))) }}
{{- $secrets = append $secrets (include "outrider.identitySecret" (list $root $role $i)) }}
{{- $claims = append $claims (printf "data-%s-%d" (include "outrider.set" (list $root $role)) $i) }}
{{- end }}
{{- end -}}
# Kubernetes cannot limit `create` to names.
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [secrets]
  verbs: {{ toJson (index . 1) }}
  resourceNames: {{ toJson $secrets }}
# A volume that exists already may hold a fabric.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get]
  resourceNames: {{ toJson $claims }}
{{- end -}}

{{/* The rule for changing both StatefulSets. */}}
{{- define "outrider.sets.rule" -}}
- apiGroups: [apps]
  resources: [statefulsets]
  verbs: [get, patch]
  resourceNames: [{{ include "outrider.set" (list . "coordinator") }}, {{ include "outrider.set" (list . "storage") }}]
{{- end -}}

{{/* Arguments that name the fabric's Secrets and pods. Takes (list $ storagePods). */}}
{{- define "outrider.fabric.args" -}}
{{- $root := index . 0 -}}
- --secret={{ include "outrider.fabricSecret" $root }}
- --kek={{ include "outrider.kekSecret" $root }}/{{ $root.Values.coordinator.kekSecret.key }}
- --operator={{ include "outrider.operatorSecret" $root }}
{{- range $i := until (int $root.Values.coordinator.replicas) }}
- --coordinator={{ include "outrider.set" (list $root "coordinator") }}-{{ $i }}={{ include "outrider.advertised" (list $root "coordinator" $i) }}
{{- end }}
{{- range $i := until (int (index . 1)) }}
{{- /* With HostPort the address is known only when the pod runs. */}}
- --storage={{ include "outrider.set" (list $root "storage") }}-{{ $i }}{{ if ne $root.Values.storage.expose.type "HostPort" }}={{ include "outrider.advertised" (list $root "storage" $i) }}{{ end }}
{{- end }}
{{- end -}}

{{/* The variables of a role's configuration files, as keys of a container. Takes (list $ role). */}}
{{- define "outrider.environment" -}}
{{- $root := index . 0 -}}
{{- $values := index $root.Values (index . 1) -}}
env:
  - name: OUTRIDER_NAME
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
  {{- if not $root.Values.fabric }}
  - name: OUTRIDER_FABRIC
    valueFrom:
      secretKeyRef:
        name: {{ include "outrider.fabricSecret" $root }}
        key: fabric-id
  {{- end }}
  {{- if eq $values.expose.type "HostPort" }}
  - name: OUTRIDER_HOST_IP
    valueFrom:
      fieldRef:
        fieldPath: status.hostIP
  {{- end }}
  {{- with $values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- if eq (index . 1) "coordinator" }}
# The last source of a variable counts.
envFrom:
  - configMapRef: {name: {{ include "outrider.membersConfigMap" $root }}-defaults}
  - configMapRef: {name: {{ include "outrider.membersConfigMap" $root }}, optional: true}
{{- end }}
{{- end -}}

{{/* The Kubernetes nodes on which a role's pods may run. Takes the role's values. */}}
{{- define "outrider.placement" -}}
nodeSelector: {{ toJson (default dict .nodeSelector) }}
tolerations: {{ toJson (default list .tolerations) }}
{{- end -}}
