{{- $monitor := mergeOverwrite (deepCopy .Values.observability.serviceMonitor) (dig "serviceMonitor" dict (default dict .Values.metrics)) }}
{{- if .Values.observability.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrider.fullname" . }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "dashboard") | nindent 4 }}
    {{- with .Values.observability.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  {{- range $path, $_ := .Files.Glob "dashboards/*.json" }}
  {{ base $path }}: |
    {{- $.Files.Get $path | nindent 4 }}
  {{- end }}
{{- end }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "outrider.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "monitoring") | nindent 4 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/instance, operator: In, values: [{{ .Release.Name }}]}
      - {key: app.kubernetes.io/component, operator: In, values: [coordinator, storage]}
  # The pods' Services also carry the labels; only the headless ones have this port.
  endpoints:
    - port: observability
      path: /metrics
      interval: {{ $monitor.interval }}
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: role
{{- end }}
{{- if .Values.observability.rules.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrider.fullname" . }}-rules
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "monitoring") | nindent 4 }}
    {{- with .Values.observability.rules.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  outrider.yaml: |
    {{- .Files.Get "rules/outrider.yaml" | nindent 4 }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "outrider.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "monitoring") | nindent 4 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "rules/outrider.yaml" | nindent 2 }}
{{- end }}
{{- end }}
