{{- /* The Jobs that add models to the Raft log and remove them; see _model-set.tpl. Takes root, args and, to add one, model. */ -}}
{{- define "millrace.modelPod" -}}
metadata:
  labels:
    {{- include "millrace.selector" . | nindent 4 }}
spec:
  {{- include "millrace.podSpec" . | nindent 2 }}
  restartPolicy: OnFailure
  {{- if (.model).huggingFace }}
  initContainers:
    {{- include "millrace.pullContainer" (dict "root" .root "model" .model "weights" false) | nindent 4 }}
  {{- end }}
  containers:
    - name: model
      {{- include "millrace.millctlContainer" .root | nindent 6 }}
      args: {{ toJson .args }}
      env:
        - {name: XDG_CONFIG_HOME, value: /config}
      volumeMounts:
        - {name: admin, mountPath: /config/millrace, readOnly: true}
        {{- with .model }}
        - {name: model-{{ .key }}, mountPath: /models/{{ .key }}, readOnly: true}
        {{- if .chatTemplateText }}
        - {name: chat-templates, mountPath: /chat-templates, readOnly: true}
        {{- end }}
        {{- end }}
  volumes:
    {{- include "millrace.adminVolume" .root | nindent 4 }}
    {{- with .model }}
    {{- include "millrace.modelVolume" . | nindent 4 }}
    {{- if .chatTemplateText }}
    - name: chat-templates
      configMap: {name: {{ include "millrace.name" $.root }}-chat-templates}
    {{- end }}
    {{- end }}
{{- end -}}

{{- $set := include "millrace.modelSet" . | fromJson }}
{{- $jobs := list }}
{{- range include "millrace.models" . | fromJsonArray }}
{{- if hasKey $set.added .key }}
{{- $jobs = append $jobs (dict "model" . "args" (list "model" "add" "--no-node" (include "millrace.serveArg" . | trimPrefix "--serve="))) }}
{{- end }}
{{- end }}
{{- range $set.removed }}
{{- $jobs = append $jobs (dict "args" (list "model" "remove" "--served" .)) }}
{{- end }}

{{- range $jobs }}
{{- $this := merge (dict "component" "models" "values" (pick $.Values.coordinator "nodeSelector" "tolerations")) . }}
{{- $_ := set $this "root" $ }}
{{- include "millrace.job" (set $this "pod" (include "millrace.modelPod" $this)) }}
{{- end }}
