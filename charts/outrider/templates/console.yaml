{{- if .Values.console.enabled }}
# The web console and the HTTP API. Any coordinator answers.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "outrider.fullname" . }}-console
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list . "coordinator") | nindent 4 }}
  {{- with .Values.console.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "outrider.ipFamilies" $ }}
  type: {{ .Values.console.type }}
  # A coordinator without a quorum still shows its last state.
  publishNotReadyAddresses: true
  selector:
    {{- include "outrider.selector" (list . "coordinator") | nindent 4 }}
  ports:
    - {name: console, port: 9800, targetPort: console, protocol: TCP, appProtocol: https}
{{- with .Values.console.ingress }}
{{- if .enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "outrider.fullname" $ }}-console
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "outrider.labels" (list $ "coordinator") | nindent 4 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - hosts: [{{ .host | quote }}]
      {{- with default $.Values.console.tlsSecret .tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ .host | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "outrider.fullname" $ }}-console
                port: {name: console}
{{- end }}
{{- end }}
{{- end }}
