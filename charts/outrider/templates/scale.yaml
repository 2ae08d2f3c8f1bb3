{{- /* Drains storage pods before an upgrade or a rollback removes them, and gives added ones their share. */}}
{{- /* `--reuse-values` brings no defaults for keys that the installed release lacks. */}}
{{- $scaling := default (dict "enabled" true) .Values.storage.scaling }}
{{- if $scaling.enabled }}
{{- $set := include "outrider.set" (list . "storage") }}
{{- $to := int .Values.storage.replicas }}
{{- /* 0 if the StatefulSet cannot be seen; both Jobs run then. */}}
{{- $from := int (dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $set)) }}
{{- $secret := default (ternary (include "outrider.operatorSecret" .) "" (empty .Values.fabric)) $scaling.operatorSecret }}
{{- if and (lt $to $from) (not $secret) }}
{{- fail "fewer storage pods need a drain: name an operator's identity in storage.scaling.operatorSecret, or run `outrider storage scale in` and set storage.scaling.enabled=false" }}
{{- end }}
{{- /* A rollback runs the hooks of the revision that it returns to, so every revision has one. */}}
{{- $hooks := dict "in" "pre-rollback" }}
{{- if and .Release.IsUpgrade (or (eq $from 0) (lt $to $from)) }}
{{- $_ := set $hooks "in" "pre-rollback,pre-upgrade" }}
{{- end }}
{{- if and .Release.IsUpgrade (gt $to $from) }}
{{- $_ := set $hooks "out" "post-upgrade" }}
{{- end }}
{{- range $way, $hook := $hooks }}
{{- if $secret }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "outrider.fullname" $ }}-scale-{{ $way }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ "scale") | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        {{- include "outrider.labels" (list $ "scale") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "outrider.job.pod" $ | nindent 6 }}
      containers:
        - name: scale
          {{- include "outrider.job.container" $ | nindent 10 }}
          args:
            - storage
            - scale
            - {{ $way }}
            - {{ $set }}
            - --to={{ $to }}
            {{- if eq $way "out" }}
            - --from={{ $from }}
            {{- end }}
            - --patience=2m
            - --identity=/etc/outrider/operator
            {{- range $i := until (int $.Values.coordinator.replicas) }}
            - --coordinators={{ include "outrider.inside" (list $ "coordinator" $i) }}
            {{- end }}
          volumeMounts:
            - name: operator
              mountPath: /etc/outrider/operator
              readOnly: true
      volumes:
        - name: operator
          secret:
            secretName: {{ $secret }}
            defaultMode: 0440
{{- end }}
{{- end }}
{{- end }}
