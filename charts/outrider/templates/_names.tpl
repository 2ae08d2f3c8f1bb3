{{/* Base of all names; at most 40 characters, so that pod names stay DNS labels. */}}
{{- define "outrider.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trimSuffix "-" -}}
{{- else -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- if contains $name .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Name of the StatefulSet of a role; its pods append their ordinal. Takes (list $ role). */}}
{{- define "outrider.set" -}}
{{- printf "%s-%s" (include "outrider.fullname" (index . 0)) (index . 1) -}}
{{- end -}}

{{/* Labels that select the pods of a role. Takes (list $ role). */}}
{{- define "outrider.selector" -}}
app.kubernetes.io/name: outrider
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end -}}

{{/* Labels of a pod. They lack the chart's version, which Flux changes with every commit. Takes (list $ role). */}}
{{- define "outrider.podLabels" -}}
{{ include "outrider.selector" . }}
app.kubernetes.io/version: {{ include "outrider.labelValue" (index . 0).Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ (index . 0).Release.Service }}
{{- end -}}

{{/* Labels of any other object. Takes (list $ role). */}}
{{- define "outrider.labels" -}}
{{ include "outrider.podLabels" . }}
helm.sh/chart: {{ include "outrider.labelValue" (printf "%s-%s" (index . 0).Chart.Name (index . 0).Chart.Version) }}
{{- end -}}

{{/* Any text as a valid value of a label. */}}
{{- define "outrider.labelValue" -}}
{{- regexReplaceAll "[^A-Za-z0-9_.-]" . "_" | trunc 63 | trimAll "_.-" | quote -}}
{{- end -}}

{{/* The image of all containers. A tag cannot contain a plus sign. */}}
{{- define "outrider.image" -}}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag | replace "+" "_") | quote -}}
{{- end -}}

{{/* Name of the Secret with the identity of a pod. Takes (list $ role ordinal). */}}
{{- define "outrider.identitySecret" -}}
{{- $values := index (index . 0).Values (index . 1) -}}
{{- $prefix := default (include "outrider.set" .) $values.identitySecretPrefix -}}
{{- printf "%s-%d" $prefix (int (index . 2)) -}}
{{- end -}}

{{/* Name of the Secret that holds the fabric which the chart made. */}}
{{- define "outrider.fabricSecret" -}}
{{- printf "%s-fabric" (include "outrider.fullname" .) -}}
{{- end -}}

{{/* Name of the Secret with the identity of that fabric's first operator. */}}
{{- define "outrider.operatorSecret" -}}
{{- printf "%s-operator" (include "outrider.fullname" .) -}}
{{- end -}}

{{/* Name of the Secret with the key-encryption key. */}}
{{- define "outrider.kekSecret" -}}
{{- .Values.coordinator.kekSecret.name | default (ternary (printf "%s-kek" (include "outrider.fullname" .)) "outrider-kek" (empty .Values.fabric)) -}}
{{- end -}}

{{/* Name of the reconciler's Deployment and account. */}}
{{- define "outrider.reconciler" -}}
{{- printf "%s-reconciler" (include "outrider.fullname" .) -}}
{{- end -}}

{{/* Name of the ConfigMap in which the reconciler replaces the ids of removed coordinators. */}}
{{- define "outrider.membersConfigMap" -}}
{{- printf "%s-members" (include "outrider.fullname" .) -}}
{{- end -}}
