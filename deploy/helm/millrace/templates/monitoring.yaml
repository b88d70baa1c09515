{{- $values := .Values.monitoring | default dict -}}
{{- $name := include "millrace.name" . -}}
{{- $job := printf "%s/%s" .Release.Namespace $name -}}
{{- $metadata := include "millrace.metadata" (dict "root" . "name" $name) | fromYaml -}}
{{- $_ := merge $metadata.labels ($values.labels | default dict) -}}
{{- if $values.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "millrace.selector" (dict "root" .) | nindent 6 }}
  podMetricsEndpoints:
    {{- range until (include "millrace.podNodesMax" . | int) }}
    - port: health{{ if . }}-dp{{ . }}{{ end }}
      path: /metrics
      interval: {{ $values.interval | default "30s" }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
    {{- end }}
{{- end }}
{{- if $values.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | replace `job="millrace"` (printf "job=%q" $job) | nindent 2 }}
{{- end }}
{{- if $values.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- merge (dict "name" (printf "%s-dashboard" $name) "labels" (dict "grafana_dashboard" "1")) $metadata | toYaml | nindent 2 }}
data:
  millrace.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
