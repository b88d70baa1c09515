{{/*
The pod template's metadata. Takes values, the arguments of millrace.selector, and scratchVolumes: the names of the volumes that may be
lost with the machine. The Cluster Autoscaler removes no machine whose pods have other local volumes.
*/}}
{{- define "millrace.podMetadata" -}}
{{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9090" -}}
{{- $annotations := mergeOverwrite $scrape (.values.podAnnotations | default dict) -}}
{{- $evictableKey := "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" -}}
{{- /* The autoscaler splits the list at commas, and does not trim the names. */ -}}
{{- $given := get $annotations $evictableKey | nospace | splitList "," -}}
{{- with concat (.scratchVolumes | default list) $given | compact | uniq -}}
  {{- $_ := set $annotations $evictableKey (join "," .) -}}
{{- end -}}
labels:
  {{- merge (include "millrace.selector" . | fromYaml) (.values.podLabels | default dict) | toYaml | nindent 2 }}
annotations:
  {{- toYaml $annotations | nindent 2 }}
{{- end -}}

{{/* Security and scheduling fields of a pod. Takes the arguments of millrace.podMetadata and millrace.tolerations. */}}
{{- define "millrace.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- /* An account whose role opens the response store is for the coordinators alone. */}}
{{- $opensStore := and ((.root.Values.responses).s3).instanceCredentials (not .root.Values.coordinator.serviceAccountName) }}
{{- $shared := and $opensStore (ne .component "coordinator") | ternary "" (include "millrace.serviceAccount" .root) }}
{{- with .values.serviceAccountName | default $shared }}
serviceAccountName: {{ quote . }}
{{- end }}
securityContext:
  {{- toYaml .root.Values.podSecurityContext | nindent 2 }}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $scheduling := pick .values "nodeSelector" "priorityClassName" "runtimeClassName" }}
{{- with .root.Values.image.architecture }}
  {{- $_ := set $scheduling "nodeSelector" (merge dict ($scheduling.nodeSelector | default dict) (dict "kubernetes.io/arch" .)) }}
{{- end }}
{{- with $scheduling }}
{{ toYaml . }}
{{- end }}
{{- include "millrace.tolerations" . }}
{{- include (gt (int .hosts) 1 | ternary "millrace.groupPlacement" "millrace.placement") . }}
{{- end -}}

{{/* An image's full name. Takes root and image. */}}
{{- define "millrace.image" -}}
{{- $image := .root.Values.image -}}
{{- $tag := $image.tag | default .root.Chart.AppVersion | toJson | trimAll "\"" -}}
{{- with $image.digests -}}
  {{- $tag = get . $.image | required (printf "image.digests lacks %s, which this release runs" $.image) | printf "%s@%s" $tag -}}
{{- end -}}
{{- printf "%s/%s:%s" (trimSuffix "/" $image.repository) .image $tag -}}
{{- end -}}

{{/* Fields of every container. Takes root, image and values. */}}
{{- define "millrace.container" -}}
image: {{ include "millrace.image" . | quote }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]{{ if .values.ipcLock }}, add: [IPC_LOCK]{{ end }}}
resources:
  {{- toYaml .values.resources | nindent 2 }}
{{- end -}}

{{/* A container that runs one millctl command. Takes the root context. */}}
{{- define "millrace.millctlContainer" -}}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "64Mi") "limits" (dict "memory" "512Mi") -}}
{{ include "millrace.container" (dict "root" . "image" "control" "values" (dict "resources" $resources)) }}
command: [millctl]
{{- end -}}

{{/*
The startup probe waits only for the health port. No fixed time suits every download, so a node watches its own start: it exits when that
makes no progress for --startup-timeout, and the kubelet restarts it.
*/}}
{{- define "millrace.probes" -}}
startupProbe:
  httpGet: {path: /livez, port: health}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 900
livenessProbe:
  httpGet: {path: /livez, port: health}
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: health}
  periodSeconds: 2
  timeoutSeconds: 5
{{- end -}}

{{/* Arguments and environment of every server. Both take root and values. */}}
{{- define "millrace.args" -}}
- --health=0.0.0.0:9090
- --log={{ .root.Values.log.format }}
{{- range .values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end -}}

{{- define "millrace.env" -}}
- {name: MILLRACE_LOG, value: {{ quote .root.Values.log.filter }}}
{{- range $name, $value := (.root.Values.monitoring).otel }}
- {name: {{ $name }}, value: {{ quote $value }}}
{{- end }}
{{- with .values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The peer list comes from a ConfigMap, so that adding coordinators restarts no pod. */}}
{{- define "millrace.memberEnv" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: COORDINATORS
  valueFrom: {configMapKeyRef: {name: {{ include "millrace.name" . }}, key: coordinators}}
{{- end -}}

{{/* Coordinators have no weights of a model from the Hub. This name tells them which nodes have the right ones. Takes a model. */}}
{{- define "millrace.rollout" -}}
{{- printf "%s=%s" .key .huggingFace | sha256sum | trunc 16 -}}
{{- end -}}

{{/* Takes a model. */}}
{{- define "millrace.modelVolume" -}}
{{- $source := .volume | default (dict "emptyDir" dict) | deepCopy -}}
{{- /* Otherwise the kubelet would change the files' group to fsGroup. */ -}}
{{- with $source.persistentVolumeClaim }}{{ $_ := set . "readOnly" true }}{{ end -}}
- name: model-{{ .key }}
  {{- toYaml $source | nindent 2 }}
{{- end -}}

{{/* The environment of a container that downloads from the Hub. Takes the root context. */}}
{{- define "millrace.hubEnv" -}}
{{- with .Values.huggingFace.endpoint }}
- {name: HF_ENDPOINT, value: {{ quote . }}}
{{- end }}
{{- with .Values.huggingFace.tokenSecret }}
- name: HF_TOKEN
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: token}}
{{- end }}
{{- with .Values.huggingFace.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The init container that downloads a model. Takes root, model and weights. */}}
{{- define "millrace.pullContainer" -}}
- name: pull-{{ .model.key }}
  {{- include "millrace.millctlContainer" .root | nindent 2 }}
  args: [model, pull, {{ quote .model.huggingFace }}, --dir=/model{{ if not .weights }}, --no-weights{{ end }}]
  env:
    {{- include "millrace.hubEnv" .root | trim | nindent 4 }}
  volumeMounts:
    - {name: model-{{ .model.key }}, mountPath: /model}
{{- end -}}

{{/* millctl's context and certificate. Mount it at /config/millrace and set XDG_CONFIG_HOME to /config. */}}
{{- define "millrace.adminVolume" -}}
- name: admin
  projected:
    sources:
      - configMap: {name: {{ include "millrace.name" . }}}
      - secret: {name: {{ include "millrace.name" . }}-admin-tls}
{{- end -}}
