{{- /* Makes the fabric and its Secrets before the pods exist. The Secrets belong to no release, so an uninstall keeps them. */}}
{{- if not .Values.fabric }}
{{- $name := include "outrider.fabricSecret" . }}
{{- $secrets := list $name .Values.coordinator.kekSecret.name (include "outrider.operatorSecret" .) }}
{{- $claims := list }}
{{- range $role := list "coordinator" "storage" }}
{{- range $i := until (int (index $.Values $role).replicas) }}
{{- $secrets = append $secrets (include "outrider.identitySecret" (list $ $role $i)) }}
{{- $claims = append $claims (printf "data-%s-%d" (include "outrider.set" (list $ $role)) $i) }}
{{- end }}
{{- end }}
{{- range $kind := list "ServiceAccount" "Role" "RoleBinding" }}
---
apiVersion: {{ ternary "v1" "rbac.authorization.k8s.io/v1" (eq $kind "ServiceAccount") }}
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ "fabric") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: {{ ternary "-1" "-2" (eq $kind "RoleBinding") | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- if eq $kind "ServiceAccount" }}
automountServiceAccountToken: false
{{- else if eq $kind "Role" }}
rules:
  # It can neither change nor delete a Secret. Kubernetes cannot limit `create` to names.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames: {{ toJson $secrets }}
  # A volume that exists already may hold a fabric.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get]
    resourceNames: {{ toJson $claims }}
{{- else }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "fabric") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "0"
    # One that failed stays, so that its log can be read.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        {{- include "outrider.labels" (list . "fabric") | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      {{- include "outrider.job.pod" . | nindent 6 }}
      containers:
        - name: fabric
          {{- include "outrider.job.container" . | nindent 10 }}
          args:
            - fabric
            - kubernetes
            - --secret={{ $name }}
            - --kek={{ .Values.coordinator.kekSecret.name }}/{{ .Values.coordinator.kekSecret.key }}
            - --operator={{ include "outrider.operatorSecret" . }}
            {{- range $i := until (int .Values.coordinator.replicas) }}
            - --coordinator={{ include "outrider.set" (list $ "coordinator") }}-{{ $i }}={{ include "outrider.advertised" (list $ "coordinator" $i) }}
            {{- end }}
            {{- range $i := until (int .Values.storage.replicas) }}
            {{- /* With HostPort the address is known only when the pod runs. */}}
            - --storage={{ include "outrider.set" (list $ "storage") }}-{{ $i }}{{ if ne $.Values.storage.expose.type "HostPort" }}={{ include "outrider.advertised" (list $ "storage" $i) }}{{ end }}
            {{- end }}
          volumeMounts:
            - name: keys
              mountPath: /tmp
      volumes:
        # Keys are never written to a disk.
        - name: keys
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
{{- end }}
