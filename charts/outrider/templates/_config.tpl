{{/* Ports inside a pod: gRPC (TCP), QUIC (UDP), metrics and health (TCP), the console (HTTPS). */}}
{{- define "outrider.port" -}}
{{- get (dict "coordinator" "9800" "storage" "9811" "observability" "9809" "console" "9880") . -}}
{{- end -}}

{{/* Protocol of a role's port. */}}
{{- define "outrider.protocol" -}}
{{- get (dict "coordinator" "TCP" "storage" "UDP") . -}}
{{- end -}}

{{/* The address on which a pod listens. In a pod, an IPv6 socket accepts IPv4, too. Takes (list $ port). */}}
{{- define "outrider.listen" -}}
{{- ternary "[::]" "0.0.0.0" (has "IPv6" (default list (index . 0).Values.ipFamilies)) }}:{{ include "outrider.port" (index . 1) -}}
{{- end -}}

{{/* The IP families, as indented keys of a Service's spec. */}}
{{- define "outrider.ipFamilies" -}}
{{- with .Values.ipFamilies }}
  ipFamilies: {{ toJson . }}
  ipFamilyPolicy: {{ ternary "SingleStack" "RequireDualStack" (eq (len .) 1) }}
{{- end }}
{{- end -}}

{{/* A name or an IP address as it stands before a port. */}}
{{- define "outrider.host" -}}
{{- if contains ":" . }}[{{ trimAll "[]" . }}]{{ else }}{{ . }}{{ end -}}
{{- end -}}

{{/* Address of a pod inside the cluster. Takes (list $ role ordinal). */}}
{{- define "outrider.inside" -}}
{{- $root := index . 0 -}}
{{- $set := include "outrider.set" . -}}
{{- printf "%s-%d.%s.%s.svc.%s:%s" $set (int (index . 2)) $set $root.Release.Namespace $root.Values.clusterDomain (include "outrider.port" (index . 1)) -}}
{{- end -}}

{{/* Address of a coordinator for Raft. Its own Service keeps one IP address, so no DNS cache delays a restarted pod. Takes (list $ ordinal). */}}
{{- define "outrider.peer" -}}
{{- $root := index . 0 -}}
{{- printf "%s-%d.%s.svc.%s:%s" (include "outrider.set" (list $root "coordinator")) (int (index . 1)) $root.Release.Namespace $root.Values.clusterDomain (include "outrider.port" "coordinator") -}}
{{- end -}}

{{/* Address of a pod for agents outside the cluster. Takes (list $ role ordinal). */}}
{{- define "outrider.advertised" -}}
{{- $expose := (index (index . 0).Values (index . 1)).expose -}}
{{- $ordinal := int (index . 2) -}}
{{- $port := include "outrider.port" (index . 1) -}}
{{- if eq $expose.type "NodePort" -}}
{{- printf "%s:%d" (include "outrider.host" $expose.host) (add (int $expose.nodePortBase) $ordinal) -}}
{{- else if eq $expose.type "LoadBalancer" -}}
{{- printf "%s:%s" (replace "{ordinal}" (toString $ordinal) $expose.hostTemplate | include "outrider.host") $port -}}
{{- else if eq $expose.type "HostPort" -}}
{{- $family := first (default (list "IPv4") (index . 0).Values.ipFamilies) -}}
{{- ternary "[${OUTRIDER_HOST_IP}]" "${OUTRIDER_HOST_IP}" (eq $family "IPv6") }}:{{ $port -}}
{{- else -}}
{{- include "outrider.inside" . -}}
{{- end -}}
{{- end -}}

{{/* A value in TOML. YAML numbers arrive as floats, TOML tells 3 from 3.0. */}}
{{- define "outrider.toml.value" -}}
{{- if kindIs "string" . -}}{{ . | toJson }}
{{- else if kindIs "slice" . -}}
[{{ range $i, $item := . }}{{ if $i }}, {{ end }}{{ include "outrider.toml.value" $item }}{{ end }}]
{{- else if kindIs "map" . -}}
{{- $table := . -}}
{ {{ range $i, $key := keys . | sortAlpha }}{{ if $i }}, {{ end }}{{ toJson $key }} = {{ include "outrider.toml.value" (get $table $key) }}{{ end }} }
{{- else if and (kindIs "float64" .) (eq (float64 (int64 .)) .) -}}{{ int64 . }}
{{- else -}}{{ . }}
{{- end -}}
{{- end -}}

{{/* Keys and sections from values. */}}
{{- define "outrider.toml" -}}
{{- range $key, $value := . }}
{{- if not (kindIs "map" $value) }}
{{ $key }} = {{ include "outrider.toml.value" $value }}
{{- end }}
{{- end }}
{{- range $key, $value := . }}
{{- if kindIs "map" $value }}

[{{ $key }}]
{{- range $inner, $leaf := $value }}
{{ $inner }} = {{ include "outrider.toml.value" $leaf }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The keys that both roles have. Takes (list $ role ordinal). */}}
{{- define "outrider.config.shared" -}}
{{- $root := index . 0 -}}
name = "{{ include "outrider.set" . }}-{{ index . 2 }}"
fabric = {{ default "${OUTRIDER_FABRIC}" $root.Values.fabric | quote }}
identity_dir = "/etc/outrider/identity"
data_dir = "/var/lib/outrider{{ if eq (index . 1) "coordinator" }}{{ printf "${OUTRIDER_MEMBER_%d_SUBDIR}" (int (index . 2)) }}{{ end }}"
listen = "{{ include "outrider.listen" . }}"
observability = "{{ include "outrider.listen" (list $root "observability") }}"
{{- end -}}

{{/* What the chart sets in sections, under what the values add to them. Takes (list $ role ordinal). */}}
{{- define "outrider.config.sections" -}}
{{- $root := index . 0 -}}
{{- $sections := dict -}}
{{- /* Beside named zones of storage, a coordinator's own zone would claim that it survives each of them. */ -}}
{{- $zones := (index $root.Values (index . 1)).zones -}}
{{- if $zones -}}
{{- $_ := set $sections "zone" (index $zones (mod (index . 2) (len $zones))) -}}
{{- else if not $root.Values.storage.zones -}}
{{- $_ := set $sections "zone" (printf "%s-%d" (include "outrider.set" .) (index . 2)) -}}
{{- end -}}
{{- with $root.Values.observability.otlpEndpoint -}}
{{- $_ := set $sections "telemetry" (dict "otlp_endpoint" .) -}}
{{- end -}}
{{- if eq (index . 1) "coordinator" -}}
{{- $layout := $root.Values.layout -}}
{{- $console := ternary (dict "listen" (include "outrider.listen" (list $root "console"))) (dict "enabled" false) $root.Values.console.enabled -}}
{{- if and $root.Values.console.enabled $root.Values.console.tlsSecret -}}
{{- $console = merge $console (dict "certificate" "/etc/outrider/console/tls.crt" "key" "/etc/outrider/console/tls.key") -}}
{{- end -}}
{{- $_ := set $sections "console" $console -}}
{{- $_ := set $sections "storage" (dict "nodes" (int $root.Values.storage.replicas) "pg_count" (int $layout.pgCount) "replicas" (int $layout.replicas) "min_durable" (int $layout.minDurable)) -}}
{{- end -}}
{{- include "outrider.toml" (mergeOverwrite $sections (deepCopy (index $root.Values (index . 1)).config)) -}}
{{- end -}}

{{/* coordinator.toml of one member. Raft records the addresses in `members`, so they are those that no exposure changes. Takes (list $ "coordinator" ordinal). */}}
{{- define "outrider.config.coordinator" -}}
{{- $root := index . 0 -}}
{{- $ordinal := int (index . 2) -}}
id = {{ printf "${OUTRIDER_MEMBER_%d_ID}" $ordinal }}
{{ include "outrider.config.shared" . }}
kek_file = "/etc/outrider/kek/kek"
advertise = "{{ include "outrider.advertised" . }}"
members = [
{{- range $i := until (int $root.Values.coordinator.replicas) }}
  { id = {{ printf "${OUTRIDER_MEMBER_%d_ID}" $i }}, address = "{{ include "outrider.peer" (list $root $i) }}" },
{{- end }}
]
{{- include "outrider.config.sections" . }}
{{- end -}}

{{/* Bytes of a Kubernetes quantity, such as 1.5Ti. */}}
{{- define "outrider.bytes" -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{- mulf $number (get $units (trimPrefix $number .)) | int64 -}}
{{- end -}}

{{/* What a storage node may use of a volume of this size: 900 GiB of each TiB. The rest is for the index and for compaction. */}}
{{- define "outrider.capacity" -}}
{{- div (mul (div (include "outrider.bytes" . | int64) 1048576) 900) 1024 }} MiB
{{- end -}}

{{/* storage.toml of one storage node. Takes (list $ "storage" ordinal). */}}
{{- define "outrider.config.storage" -}}
{{- $root := index . 0 -}}
{{ include "outrider.config.shared" . }}
advertise = ["{{ include "outrider.advertised" . }}"]
coordinators = [
{{- range $i := until (int $root.Values.coordinator.replicas) }}
  "{{ include "outrider.inside" (list $root "coordinator" $i) }}",
{{- end }}
]
capacity = {{ default (include "outrider.capacity" $root.Values.storage.persistence.size) $root.Values.storage.capacity | quote }}
segment_size = {{ $root.Values.storage.segmentSize | quote }}
ready_after_catch_up = true
{{- include "outrider.config.sections" . }}
{{- end -}}
