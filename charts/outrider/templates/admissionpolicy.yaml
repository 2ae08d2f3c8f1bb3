{{- /* Only the reconciler lowers a number of pods. This holds for every client, also for those that run no hooks. */}}
{{- if and (dig "enabled" true (default dict .Values.admissionPolicy)) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- range $role := include "outrider.reconciler.roles" . | fromJsonArray }}
{{- $namespace := $.Release.Namespace }}
{{- $set := include "outrider.set" (list $ $role) }}
{{- $slots := include "outrider.slots" (list $ $role) }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $set }}.{{ $namespace }}
  labels:
    {{- include "outrider.labels" (list $ $role) | nindent 4 }}
spec:
  failurePolicy: Fail
  # With the server's defaults, which GitOps tools would otherwise take for drift.
  matchConstraints:
    matchPolicy: Equivalent
    objectSelector: {}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote $namespace }}}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        scope: "*"
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ $set }}]
  variables:
    - {name: before, expression: "has(oldObject.spec.replicas) ? oldObject.spec.replicas : 0"}
    - {name: after, expression: "has(object.spec.replicas) ? object.spec.replicas : 0"}
  validations:
    - expression: variables.after > 0 || variables.before == 0
      reason: Forbidden
      message: "no backup and no restore works without these pods. To stop them anyway, delete the StatefulSet: its volume claims stay"
    - expression: >-
        variables.after >= variables.before ||
        request.userInfo.username == 'system:serviceaccount:{{ $namespace }}:{{ include "outrider.reconciler" $ }}'
      reason: Forbidden
      messageExpression: >-
        '{{ ternary "storage pods must be drained" "coordinators must leave Raft" (eq $role "storage") }} before they stop. This command does that, and then lowers the number:
        kubectl -n {{ $namespace }} annotate --overwrite statefulset {{ $set }} outrider.io/scale-to=' + string(variables.after)
    - expression: request.kind.kind != 'Scale' || variables.after <= {{ $slots }}
      reason: Forbidden
      message: "only {{ $slots }} pods have a configuration and an address: raise the chart's value {{ $role }}.replicas instead"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $set }}.{{ $namespace }}
  labels:
    {{- include "outrider.labels" (list $ $role) | nindent 4 }}
spec:
  policyName: {{ $set }}.{{ $namespace }}
  validationActions: [Deny]
{{- end }}
{{- end }}
