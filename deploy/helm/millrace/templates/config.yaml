{{- $name := include "millrace.name" . -}}
{{- $byId := list -}}
{{- $byName := list -}}
{{- range until (add .Values.coordinator.replicas (.Values.coordinator.learners | default 0) | int) -}}
  {{- $pod := printf "%s-coordinator-%d" $name (add1 .) -}}
  {{- $address := printf "%s.%s:7000" $pod (include "millrace.coordinatorDomain" $) -}}
  {{- $byId = append $byId (printf "%d=%s" (add1 .) $address) -}}
  {{- $byName = append $byName (printf "%s=%s" $pod $address) -}}
{{- end -}}
{{- $context := dict "coordinators" $byName "certs" "/config/millrace" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" $name) | nindent 2 }}
data:
  coordinators: {{ join "," $byId | quote }}
  contexts.json: {{ dict "version" 1 "current" "cluster" "contexts" (dict "cluster" $context) | toJson | quote }}
  {{- /* Here and not in the pods, so that scaling a pool restarts none. */}}
  {{- range include "millrace.pools" . | fromJsonArray }}
  {{- if .disk.slots }}
  kv-disk-slots.{{ .model.key }}.{{ .component }}: {{ int .disk.slots | quote }}
  {{- end }}
  {{- end }}
