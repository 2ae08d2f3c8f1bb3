{{- range $role := list "coordinator" "storage" }}
{{- $values := index $.Values $role }}
{{- $set := include "outrider.set" (list $ $role) }}
{{- $port := int (include "outrider.port" $role) }}
{{- $protocol := include "outrider.protocol" $role }}
---
# The pods' own names inside the cluster. Members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $set }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ $role) | nindent 4 }}
spec:
  {{- include "outrider.ipFamilies" $ }}
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "outrider.selector" (list $ $role) | nindent 4 }}
  ports:
    - {name: fabric, port: {{ $port }}, targetPort: fabric, protocol: {{ $protocol }}}
    - {name: observability, port: {{ include "outrider.port" "observability" }}, targetPort: observability, protocol: TCP}
{{- if or (eq $role "coordinator") (has $values.expose.type (list "NodePort" "LoadBalancer")) }}
{{- range $i := until (int (include "outrider.slots" (list $ $role))) }}
---
# One pod under an address of its own.
apiVersion: v1
kind: Service
metadata:
  name: {{ $set }}-{{ $i }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ $role) | nindent 4 }}
  {{- with $values.expose.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ $key }}: {{ replace "{ordinal}" (toString $i) $value | quote }}
    {{- end }}
  {{- end }}
spec:
  {{- include "outrider.ipFamilies" $ }}
  type: {{ $values.expose.type }}
  {{- if ne $values.expose.type "ClusterIP" }}
  # The sender's address stays visible, and no hop is added.
  externalTrafficPolicy: {{ ternary "Local" "Cluster" (eq $values.expose.type "LoadBalancer") }}
  {{- end }}
  publishNotReadyAddresses: true
  selector:
    {{- include "outrider.selector" (list $ $role) | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $set }}-{{ $i }}
  ports:
    - name: fabric
      port: {{ $port }}
      targetPort: fabric
      protocol: {{ $protocol }}
      {{- if eq $values.expose.type "NodePort" }}
      nodePort: {{ add (int $values.expose.nodePortBase) $i }}
      {{- end }}
{{- end }}
{{- end }}
{{- end }}
