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

{{/* DNS name of the coordinators' headless Service. The final dot skips the resolver's search list. */}}
{{- define "millrace.coordinatorDomain" -}}
{{ include "millrace.name" . }}-coordinator.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}.
{{- end -}}

{{/* The models as a JSON list, with defaults applied. A model set to null is left out. */}}
{{- define "millrace.models" -}}
{{- $models := list -}}
{{- range $key, $given := .Values.models -}}
  {{- if kindIs "map" $given -}}
    {{- $model := dict "key" $key "servedName" $key "dtype" "bf16" "kvDtype" ($given.dtype | default "bf16") "blockTokens" 16 -}}
    {{- $model = mergeOverwrite $model (pick $.Values "prefill" "decode" | deepCopy) $given -}}
    {{- $_ := set $model "location" (printf "/models/%s/%s" $key ($given.path | default "") | clean) -}}
    {{- $models = append $models $model -}}
  {{- end -}}
{{- end -}}
{{- toJson $models -}}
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
