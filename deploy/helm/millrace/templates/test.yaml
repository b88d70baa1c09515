{{- $cluster := include "millrace.name" . -}}
{{- $this := dict "root" . "name" (printf "%s-test" $cluster) "component" "test" "values" (pick .Values.proxy "nodeSelector" "tolerations") -}}
{{- $url := printf "http://%s:%v" $cluster .Values.service.port -}}
{{- /* The API certificate need not name the Service, so with HTTPS the test asks the coordinators. */ -}}
{{- if .Values.api.tlsSecret }}{{ $url = printf "http://%s-coordinator:8080" $cluster }}{{ end -}}
apiVersion: v1
kind: Pod
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
  annotations:
    helm.sh/hook: test
    {{- /* `helm uninstall` leaves hooks behind. Older Helm deletes the pod before `helm test --logs` reads it. */}}
    helm.sh/hook-delete-policy: before-hook-creation{{ if semverCompare ">=4.2.0-0" .Capabilities.HelmVersion.Version }},hook-succeeded{{ end }}
spec:
  {{- include "millrace.podSpec" $this | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "millrace.millctlContainer" . | nindent 6 }}
      args:
        - model
        - test
        - --url={{ $url }}
        {{- range include "millrace.models" . | fromJsonArray }}
        - {{ quote .servedName }}
        {{- end }}
      {{- with .Values.api.keySecret }}
      env:
        - name: MILLRACE_API_KEY
          valueFrom: {secretKeyRef: {name: {{ quote . }}, key: api-key}}
      {{- end }}
