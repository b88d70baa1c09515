{{/*
Takes values, and leavesEarly: whether the pod leaves a machine that is not ready after 20 s, instead of Kubernetes' 300 s.
A StatefulSet's pod would not be replaced. A GPU pod may still serve, and would lose its weights and KV.
A toleration in the values that covers one of the two taints replaces the chart's.
*/}}
{{- define "millrace.tolerations" -}}
{{- $given := .values.tolerations | default list -}}
{{- $tolerations := $given -}}
{{- if .leavesEarly -}}
  {{- range $taint := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" -}}
    {{- $isCovered := false -}}
    {{- range $given -}}
      {{- if and (eq (.key | default $taint) $taint) (eq (.effect | default "NoExecute") "NoExecute") }}{{ $isCovered = true }}{{ end -}}
    {{- end -}}
    {{- if not $isCovered -}}
      {{- $tolerations = append $tolerations (dict "key" $taint "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 20) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- with $tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Spreads a workload's pods over zones and machines. Takes values and the arguments of millrace.selector. */}}
{{- define "millrace.placement" -}}
{{- with pick .values "affinity" "topologySpreadConstraints" }}
{{ toYaml . }}
{{- end }}
{{- if not (hasKey .values "topologySpreadConstraints") }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "millrace.selector" . | nindent 8 }}
{{- end }}
{{- /* Not a second spread constraint: the scheduler ignores both on machines without a zone label. */}}
{{- if not (hasKey .values "affinity") }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "millrace.selector" . | nindent 14 }}
{{- end }}
{{- end -}}

{{/*
Places the pods of a LeaderWorkerSet. Takes the arguments of millrace.placement.

The pods of a replica exchange activations in every step, so they keep to one zone. Next, the pods of each index spread over zones, because
any pod of a replica may be scheduled first. Last, pods spread over machines. All three are affinities, because the scheduler adds up
their weights, but would score a spread constraint on its own scale.
*/}}
{{- define "millrace.groupPlacement" -}}
{{- $zone := "topology.kubernetes.io/zone" -}}
{{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $pool := include "millrace.selector" . | fromYaml -}}
{{- $affinity := .values.affinity | default dict | deepCopy -}}

{{- $group := dict "topologyKey" $zone "labelSelector" (dict "matchLabels" $pool) -}}
{{- /* An older Kubernetes cannot select a pod's own replica, so there the whole pool keeps to one zone. */ -}}
{{- $hasLabelKeys := semverCompare ">=1.31.0-0" .root.Capabilities.KubeVersion.Version -}}
{{- if $hasLabelKeys -}}
  {{- $_ := set $group "matchLabelKeys" (list "leaderworkerset.sigs.k8s.io/group-key") -}}
{{- end -}}
{{- $attraction := $affinity.podAffinity | default dict -}}
{{- if (.root.Values.zones).strictReplicas -}}
  {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
  {{- $_ := set $attraction $required (append (get $attraction $required | default list) $group) -}}
{{- else if not $attraction -}}
  {{- $_ := set $attraction $preferred (list (dict "weight" 100 "podAffinityTerm" $group)) -}}
{{- end -}}
{{- $_ := set $affinity "podAffinity" $attraction -}}

{{- $repulsion := list -}}
{{- if and $hasLabelKeys (not (hasKey .values "topologySpreadConstraints")) -}}
  {{- $index := list "leaderworkerset.sigs.k8s.io/worker-index" -}}
  {{- $term := dict "topologyKey" $zone "labelSelector" (dict "matchLabels" $pool) "matchLabelKeys" $index -}}
  {{- $repulsion = append $repulsion (dict "weight" 10 "podAffinityTerm" $term) -}}
{{- end -}}
{{- if not (hasKey .values "affinity") -}}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $pool) -}}
  {{- $repulsion = append $repulsion (dict "weight" 1 "podAffinityTerm" $term) -}}
{{- end -}}
{{- if and $repulsion (not $affinity.podAntiAffinity) -}}
  {{- $_ := set $affinity "podAntiAffinity" (dict $preferred $repulsion) -}}
{{- end }}
affinity:
  {{- toYaml $affinity | nindent 2 }}
topologySpreadConstraints:
  {{- with .values.topologySpreadConstraints }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  # Selects no pod. Without a constraint, the scheduler would apply its default ones, which spread a replica over zones.
  - {topologyKey: {{ $zone }}, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  {{- end }}
{{- end -}}
