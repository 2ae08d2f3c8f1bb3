{{- /* Makes the fabric and its Secrets before the pods exist. The Secrets belong to no release, so an uninstall keeps them. */}}
{{- if not .Values.fabric }}
{{- $name := include "outrider.fabricSecret" . }}
{{- $rules := include "outrider.fabric.rules" (list . (list "get")) }}
{{- include "outrider.account" (dict "root" . "name" $name "component" "fabric" "rules" $rules "hook" "pre-install,pre-upgrade") }}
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
        {{- include "outrider.podLabels" (list . "fabric") | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      restartPolicy: Never
      {{- include "outrider.pod" (list . "coordinator") | nindent 6 }}
      containers:
        - name: fabric
          {{- include "outrider.job.container" . | nindent 10 }}
          args:
            - fabric
            - kubernetes
            {{- include "outrider.fabric.args" (list . .Values.storage.replicas) | nindent 12 }}
          volumeMounts:
            - name: keys
              mountPath: /tmp
      volumes:
        # Keys are never written to a disk.
        - name: keys
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
{{- end }}
