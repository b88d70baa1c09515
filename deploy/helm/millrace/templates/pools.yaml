{{- $signals := dict "prefill" "millrace_node_queued_tokens" "decode" "millrace_node_kv_cache_usage_ratio" -}}
{{- $targets := dict "prefill" "2048" "decode" "700m" -}}
{{- range include "millrace.pools" . | fromJsonArray }}
{{- $this := set (set . "root" $) "kvShared" $.Values.kvShared }}
{{- $values := .values }}
{{- $workload := include "millrace.workload" . | fromJson }}
{{- $kind := $workload.kind }}
{{- $apiVersion := $workload.apiVersion }}
{{- $_ := set $this "leavesEarly" (and (eq $kind "Deployment") (not $values.gpu)) }}
{{- $replicas := $values.replicas | toString }}
{{- if $values.autoscaling.enabled }}
{{- $replicas = include "millrace.autoscaledReplicas" (merge $workload $this) }}
{{- end }}
---
apiVersion: {{ $apiVersion }}
kind: {{ $kind }}
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
  {{- if and $values.autoscaling.enabled $replicas }}
  annotations: {millrace/keeps-replicas: "true"}
  {{- end }}
spec:
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  {{- if eq $kind "LeaderWorkerSet" }}
  # The leader is not ready until its workers have connected.
  startupPolicy: LeaderCreated
  rolloutStrategy:
    type: RollingUpdate
    rollingUpdateConfiguration:
      {{- toYaml $values.rollingUpdate | nindent 6 }}
  leaderWorkerTemplate:
    size: {{ .hosts }}
    # When one host ends, the others exit too. Their containers restart in place and keep their downloads.
    restartPolicy: None
    leaderTemplate:
      {{- include "millrace.nodePod" $this | nindent 6 }}
    # Only the leader reads and writes the storage tiers, unless the pods have data-parallel ranks.
    workerTemplate:
      {{- $worker := gt (int .data) 1 | ternary $this (set (omit $this "kvShared") "disk" dict) }}
      {{- include "millrace.nodePod" $worker | nindent 6 }}
  {{- else }}
  {{- with .disk.claim }}
  serviceName: {{ $this.name }}
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata:
        name: kv-disk
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .size }}}
  {{- else }}
  progressDeadlineSeconds: 3600
  strategy:
    rollingUpdate:
      {{- toYaml $values.rollingUpdate | nindent 6 }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "millrace.selector" $this | nindent 6 }}
  template:
    {{- include "millrace.nodePod" $this | nindent 4 }}
  {{- end }}
{{- include "millrace.disruptionBudget" (set $this "budget" (dict "maxUnavailable" 1 "unhealthyPodEvictionPolicy" "AlwaysAllow")) }}
{{- if and $values.autoscaling.enabled (not $values.autoscaling.external) }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: {{ $apiVersion }}, kind: {{ $kind }}, name: {{ .name }}}
  minReplicas: {{ $values.autoscaling.minReplicas }}
  maxReplicas: {{ $values.autoscaling.maxReplicas }}
  metrics:
    {{- /* An upgrade keeps the per-pod metric of a running autoscaler, since the metrics adapter may have no other. */}}
    {{- $running := lookup "autoscaling/v2" "HorizontalPodAutoscaler" $.Release.Namespace .name | dig "spec" "metrics" list | first | default dict }}
    {{- $perPod := or $values.autoscaling.target (hasKey $running "pods") }}
    {{- if eq ($values.autoscaling.signal | default ($perPod | empty | ternary "recommended" "perPod")) "perPod" }}
    {{- if not $values.autoscaling.minReplicas }}
    {{- fail (printf "%s.autoscaling.minReplicas of 0 needs signal: recommended; a pool without pods has no per-pod metric" .at) }}
    {{- end }}
    - type: Pods
      pods:
        metric: {name: {{ get $signals .component }}}
        target: {type: AverageValue, averageValue: {{ $values.autoscaling.target | default (get $targets .component) | quote }}}
    {{- else }}
    {{- $label := regexReplaceAll "[^A-Za-z0-9]" (printf "%s-%s" .component .model.servedName) "-" | trunc 63 | trimAll "-" }}
    - type: External
      external:
        metric:
          name: millrace_pool_recommended_nodes
          selector: {matchLabels: {pool: {{ quote $label }}}}
        target: {type: AverageValue, averageValue: {{ quote .data }}}
    {{- end }}
  behavior:
    {{- /* Each removed pod takes its prefix cache with it. */}}
    {{- $behavior := dict "scaleDown" (dict "policies" (list (dict "type" "Pods" "value" 1 "periodSeconds" 120))) }}
    {{- mergeOverwrite $behavior ($values.autoscaling.behavior | default dict) | toYaml | nindent 4 }}
{{- end }}
{{- end }}
