{{/* Prefix of every object's name, and the Millrace cluster's name. */}}
{{- define "millrace.name" -}}
{{- $default := contains "millrace" .Release.Name | ternary .Release.Name (printf "%s-millrace" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end -}}

{{/* Takes root, component and, for a pool, model. */}}
{{- define "millrace.selector" -}}
app.kubernetes.io/name: millrace
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
{{- with .component }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- with .model }}
millrace/model: {{ .key | quote }}
{{- end }}
{{- end -}}

{{/* Takes name and the arguments of millrace.selector. */}}
{{- define "millrace.metadata" -}}
name: {{ .name }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- include "millrace.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- end -}}

{{/* The service account of every pod that names none; empty for the namespace's default. */}}
{{- define "millrace.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (.create | default false | ternary (include "millrace.name" $) "") }}{{ end -}}
{{- end -}}

{{/* Empty unless the settings require API keys. */}}
{{- define "millrace.requiresKey" -}}
{{- if eq (dig "auth.required" false (.Values.settings | default dict) | toString) "true" }}true{{ end -}}
{{- end -}}

{{/* Whether the API may be offered beyond the release's namespace: it needs a key, or the values allow it without one. */}}
{{- define "millrace.mayExpose" -}}
{{- if or .Values.api.keySecret (include "millrace.requiresKey" .) .Values.api.allowUnprotected }}true{{ end -}}
{{- end -}}

{{/* DNS name of the coordinators' headless Service. The final dot skips the resolver's search list. */}}
{{- define "millrace.coordinatorDomain" -}}
{{ include "millrace.name" . }}-coordinator.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}.
{{- end -}}

{{/* The models as a JSON list, with defaults applied. A model set to null is left out. */}}
{{- define "millrace.models" -}}
{{- $models := list -}}
{{- $dtypes := dict "auto" "bf16" "bfloat16" "bf16" "float16" "bf16" "half" "bf16" "float32" "f32" "float" "f32" "fp8_e4m3" "fp8" -}}
{{- range $key, $given := .Values.models -}}
  {{- if kindIs "map" $given -}}
    {{- $model := dict "key" $key "servedName" $key "dtype" "bf16" "kvDtype" "auto" "blockTokens" 16 -}}
    {{- $model = mergeOverwrite $model (pick $.Values "prefill" "decode" | deepCopy) ($.Values.modelDefaults | default dict) $given -}}
    {{- $_ := set $model "location" (printf "/models/%s/%s" $key ($given.path | default "") | clean) -}}
    {{- if eq $model.kvDtype "auto" }}{{ $_ = set $model "kvDtype" $model.dtype }}{{ end -}}
    {{- range $name, $dtype := pick $model "dtype" "kvDtype" }}{{ $_ = set $model $name (get $dtypes $dtype | default $dtype) }}{{ end -}}
    {{- with $model.maxModelLen }}{{ $_ = set $model "maxModelLen" (include "millrace.scalar" .) }}{{ end -}}
    {{- with $model.chatTemplate -}}
      {{- if regexMatch "[{}\n]" . -}}
        {{- $_ = set $model "chatTemplateText" . -}}
        {{- $_ = set $model "chatTemplateFile" (printf "/chat-templates/%s.jinja" $key) -}}
      {{- else -}}
        {{- $_ = set $model "chatTemplateFile" (hasPrefix "/" . | ternary . (printf "/models/%s/%s" $key .) | clean) -}}
      {{- end -}}
    {{- end -}}
    {{- $models = append $models $model -}}
  {{- end -}}
{{- end -}}
{{- toJson $models -}}
{{- end -}}

{{/* A number or word as a flag takes it. Go would print a large number as 1.048576e+06. */}}
{{- define "millrace.scalar" -}}
{{- toJson . | trimAll "\"" -}}
{{- end -}}

{{/* The coordinator's --serve. Takes an entry of millrace.models. */}}
{{- define "millrace.serveArg" -}}
--serve={{ .servedName }}={{ .location }},dtype={{ .dtype }},kv-dtype={{ .kvDtype }},block-tokens={{ .blockTokens }}
{{- with .maxModelLen }},max-model-len={{ . }}{{ end }}
{{- with .chatTemplateFile }},chat-template={{ . }}{{ end }}
{{- end -}}

{{/* A Job that changes the running cluster. Takes root, component and pod. A Job's pod cannot change, so its digest is in the name. */}}
{{- define "millrace.job" -}}
{{- $_ := set . "name" (printf "%s-%s-%s" (include "millrace.name" .root) .component (sha256sum .pod | trunc 8)) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "millrace.metadata" . | nindent 2 }}
spec:
  # It fails until the coordinators have a leader. These retries take about two hours.
  backoffLimit: 30
  template:
    {{- .pod | nindent 4 }}
{{- end -}}

{{/* Takes budget and the arguments of millrace.metadata. */}}
{{- define "millrace.disruptionBudget" -}}
{{- if .root.Values.podDisruptionBudgets }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "millrace.metadata" . | nindent 2 }}
spec:
  {{- toYaml .budget | nindent 2 }}
  selector:
    matchLabels:
      {{- include "millrace.selector" . | nindent 6 }}
{{- end }}
{{- end -}}

{{/*
The HTTPRoute's timeout, or nothing. GKE's own Gateways reject a route that has one, and the deployer may lack the permission to read a
Gateway's class. So on GKE `auto` keeps what the release's route has: without it, another Gateway would cut streams at its default.
*/}}
{{- define "millrace.requestTimeout" -}}
{{- $timeout := dig "requestTimeout" "auto" (.Values.httpRoute | default dict) -}}
{{- if ne (toString $timeout) "auto" -}}
{{- $timeout | default "" -}}
{{- else if .Capabilities.APIVersions.Has "networking.gke.io/v1/GCPBackendPolicy" -}}
{{- $running := lookup "gateway.networking.k8s.io/v1" "HTTPRoute" .Release.Namespace (include "millrace.name" .) -}}
{{- $running | dig "spec" "rules" list | first | default dict | dig "timeouts" "request" "" -}}
{{- else -}}
0s
{{- end -}}
{{- end -}}
