{{/* What the specs of all pods have in common. Takes (list $ role), the role on whose Kubernetes nodes the pod runs. */}}
{{- define "outrider.pod" -}}
{{- $root := index . 0 -}}
{{- $security := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- /* OpenShift assigns ids from the range of the namespace, and refuses others. */ -}}
{{- if not ($root.Capabilities.APIVersions.Has "security.openshift.io/v1") -}}
{{- $security = merge $security (dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001) -}}
{{- end -}}
{{- range $key, $value := $root.Values.podSecurityContext -}}
{{- $_ := set $security $key $value -}}
{{- if kindIs "invalid" $value }}{{ $_ = unset $security $key }}{{ end -}}
{{- end -}}
enableServiceLinks: false
securityContext: {{ toJson $security }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick (index $root.Values (index . 1)) "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* What the containers of the Jobs and of the reconciler have in common with init containers. */}}
{{- define "outrider.job.container" -}}
image: {{ include "outrider.image" . }}
# Only the image's own user may enter its default folder.
workingDir: /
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
