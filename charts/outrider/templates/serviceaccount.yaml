{{- if (.Values.storage.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.storage.serviceAccount.name | default (include "outrider.set" (list . "storage")) | quote }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "storage") | nindent 4 }}
  {{- with .Values.storage.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
