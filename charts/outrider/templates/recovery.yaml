{{- /* Rebuilds the first coordinator's volume from the storage nodes. The coordinators' StatefulSet is left out meanwhile. */}}
{{- with $kit := include "outrider.recoveryKit" . }}
{{- $values := $.Values.coordinator }}
{{- $namespace := $.Release.Namespace }}
{{- $set := include "outrider.set" (list $ "coordinator") }}
{{- $exists := lookup "apps/v1" "StatefulSet" $namespace $set }}
{{- range $i := until (int $values.replicas) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $set $i) }}
{{- if and $claim (not (dig "metadata" "annotations" "outrider.io/recovery" "" $claim)) }}
{{- $exists = true }}
{{- end }}
{{- end }}
{{- if $exists }}
{{- fail (printf "recovery.kitSecret is set, but StatefulSet %s or one of its volume claims still exists; nothing was changed. Follow \"All coordinators\" in docs/operations/kubernetes-recovery.md" $set) }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $set }}-0
  namespace: {{ $namespace }}
  labels:
    {{- include "outrider.selector" (list $ "coordinator") | nindent 4 }}
  annotations:
    outrider.io/recovery: "true"
    # The StatefulSet takes the claim over, so it must outlive these values.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  accessModes: [ReadWriteOnce]
  {{- with $values.persistence.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $values.persistence.size }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "outrider.fullname" $ }}-recover
  namespace: {{ $namespace }}
  labels:
    {{- include "outrider.labels" (list $ "recover") | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "outrider.podLabels" (list $ "recover") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      restartPolicy: Never
      {{- include "outrider.pod" (list $ "coordinator") | nindent 6 }}
      containers:
        - name: recover
          {{- /* It holds the whole state in memory, as a coordinator does. */}}
          {{- set (include "outrider.job.container" $ | fromYaml) "resources" (default dict $values.resources) | toYaml | nindent 10 }}
          args:
            - coordinator
            - recover
            - --kit=/etc/outrider/kit/recovery-kit.txt
            - --config=/etc/outrider/config/{{ $set }}-0.toml
            {{- range $i := until (int $.Values.storage.replicas) }}
            - --storage={{ include "outrider.inside" (list $ "storage" $i) }}
            {{- end }}
          {{- include "outrider.environment" (list $ "coordinator") | nindent 10 }}
          volumeMounts:
            - {name: kit, mountPath: /etc/outrider/kit, readOnly: true}
            - {name: config, mountPath: /etc/outrider/config, readOnly: true}
            - {name: identity, mountPath: /etc/outrider/identity, readOnly: true}
            - {name: kek, mountPath: /etc/outrider/kek, readOnly: true}
            - {name: data, mountPath: /var/lib/outrider}
            - {name: keys, mountPath: /tmp}
      volumes:
        - name: kit
          secret: {secretName: {{ $kit }}, defaultMode: 0440}
        - name: config
          configMap: {name: {{ $set }}}
        - name: identity
          secret: {secretName: {{ include "outrider.identitySecret" (list $ "coordinator" 0) }}, defaultMode: 0440}
        - name: kek
          secret:
            secretName: {{ include "outrider.kekSecret" $ }}
            defaultMode: 0440
            items:
              - {key: {{ $values.kekSecret.key }}, path: kek}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $set }}-0}
        - name: keys
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
{{- end }}
