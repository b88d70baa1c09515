{{- /* Not a hook: Helm would wait for it, and time out while the coordinators read a large model. */ -}}
{{- define "millrace.settingsPod" -}}
metadata:
  labels:
    {{- include "millrace.selector" . | nindent 4 }}
spec:
  {{- include "millrace.podSpec" . | nindent 2 }}
  restartPolicy: OnFailure
  containers:
    - name: settings
      {{- include "millrace.millctlContainer" .root | nindent 6 }}
      args:
        - config
        - set
        {{- range $key, $value := .root.Values.settings }}
        - {{ printf "%s=%s" $key (include "millrace.scalar" $value) | quote }}
        {{- end }}
      env:
        - {name: XDG_CONFIG_HOME, value: /config}
      volumeMounts:
        - {name: admin, mountPath: /config/millrace, readOnly: true}
  volumes:
    {{- include "millrace.adminVolume" .root | nindent 4 }}
{{- end -}}

{{- if .Values.settings }}
{{- $this := dict "root" . "component" "settings" "values" (pick .Values.coordinator "nodeSelector" "tolerations") }}
{{- include "millrace.job" (set $this "pod" (include "millrace.settingsPod" $this)) }}
{{- end }}
