{{- /* Checks that a schema cannot express. */ -}}
{{- if gt (int .Values.layout.replicas) (int .Values.storage.replicas) -}}
{{- fail (printf "layout.replicas is %d, but there are only %d storage nodes: raise storage.replicas or lower layout.replicas" (int .Values.layout.replicas) (int .Values.storage.replicas)) -}}
{{- end -}}
{{- if gt (int .Values.layout.minDurable) (int .Values.layout.replicas) -}}
{{- fail (printf "layout.minDurable is %d, but each placement group has only %d replicas: lower layout.minDurable or raise layout.replicas" (int .Values.layout.minDurable) (int .Values.layout.replicas)) -}}
{{- end -}}
{{- if not .Values.fabric -}}
{{- range $role := list "coordinator" "storage" -}}
{{- if (index $.Values $role).identitySecretPrefix -}}
{{- fail (printf "%s.identitySecretPrefix names Secrets that you have made: set fabric to the id of their fabric, too" $role) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $storage := .Values.storage -}}
{{- $coordinator := .Values.coordinator -}}
{{- if and $coordinator.zones (not $storage.zones) -}}
{{- fail "coordinator.zones is set: name the zones of the storage pods in storage.zones, too" -}}
{{- end -}}
{{- range $expose := list $coordinator.expose $storage.expose -}}
{{- $host := get (dict "NodePort" $expose.host "LoadBalancer" $expose.hostTemplate) $expose.type -}}
{{- if and (contains ":" $host) (not (has "IPv6" (default list $.Values.ipFamilies))) -}}
{{- fail (printf "%s is not a name or an IPv4 address: leave out any port, or add IPv6 to ipFamilies" $host) -}}
{{- end -}}
{{- end -}}
{{- if and (eq $storage.expose.type "NodePort") (eq $coordinator.expose.type "NodePort") -}}
{{- range $i := until (int $storage.replicas) -}}
{{- range $j := until (int $coordinator.replicas) -}}
{{- if eq (add $storage.expose.nodePortBase $i) (add $coordinator.expose.nodePortBase $j) -}}
{{- fail (printf "storage node %d and coordinator %d would share node port %d: move storage.expose.nodePortBase or coordinator.expose.nodePortBase" $i $j (add $storage.expose.nodePortBase $i)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- /* Changes of what is installed. Tools that only render the chart cannot see it. */ -}}
{{- range $role := list "coordinator" "storage" -}}
{{- $values := index $.Values $role -}}
{{- $set := include "outrider.set" (list $ $role) -}}
{{- with (lookup "apps/v1" "StatefulSet" $.Release.Namespace $set).spec -}}
{{- $managed := has $role (include "outrider.reconciler.roles" $ | fromJsonArray) -}}
{{- if and (eq $role "storage") (not $managed) (dig "scaling" "enabled" true $values) (lt (int $values.replicas) (int .replicas)) -}}
{{- fail "fewer storage pods need a drain: name an operator's identity in storage.scaling.operatorSecret, or run `outrider storage scale in` and set storage.scaling.enabled=false" -}}
{{- end -}}
{{- if and (eq $role "coordinator") (not $managed) (not (has (int .replicas) (list 0 (int $values.replicas)))) (ne (int $values.confirmReplicas) (int $values.replicas)) -}}
{{- fail (printf "coordinator.replicas would change from %d to %d, but without storage.scaling.operatorSecret no reconciler changes the members of Raft, and the fabric could lose its quorum; nothing was changed. Set that value, or follow \"With Secrets of your own\" in docs/operations/kubernetes.md" (int .replicas) (int $values.replicas)) -}}
{{- end -}}
{{- $size := (index .volumeClaimTemplates 0).spec.resources.requests.storage | toString -}}
{{- if ne (include "outrider.bytes" $size) (include "outrider.bytes" $values.persistence.size) -}}
{{- fail (printf "%s.persistence.size would change from %s to %s, which Kubernetes refuses for a StatefulSet; nothing was changed. Resize its volume claims, run `kubectl -n %s delete statefulset %s --cascade=orphan`, which keeps the pods, and upgrade again" $role $size $values.persistence.size $.Release.Namespace $set) -}}
{{- end -}}
{{- end -}}
{{- end -}}
