{{- $cluster := include "millrace.name" . -}}
{{- $values := .Values.coordinator -}}
{{- $learners := $values.learners | default 0 -}}
{{- if and $learners .Values.backup.restore }}{{ fail "backup.restore needs coordinator.learners=0; add the learners afterwards" }}{{ end -}}
{{- $this := dict "root" . "name" (printf "%s-coordinator" $cluster) "component" "coordinator" "image" "control" "values" $values -}}
{{- $set := include "millrace.modelSet" . | fromJson -}}
{{- $models := list -}}
{{- $allTemplates := dict -}}
{{- range include "millrace.models" . | fromJsonArray -}}
  {{- if has .key $set.flags }}{{ $models = append $models . }}{{ end -}}
  {{- if .chatTemplateText }}{{ $_ := set $allTemplates (base .chatTemplateFile) .chatTemplateText }}{{ end -}}
{{- end -}}
{{- $responses := .Values.responses | default dict -}}
{{- $s3 := $responses.s3 | default dict -}}
{{- /* The kubelet cannot mount one claim as two volumes, so models in one claim use the volume of the first. */ -}}
{{- $claims := dict -}}
{{- range $models -}}
  {{- $claim := dig "persistentVolumeClaim" "claimName" (printf "/%s" .key) (.volume | default dict) -}}
  {{- $_ := set $claims $claim (get $claims $claim | default .key) -}}
  {{- $_ = set . "volumeKey" (get $claims $claim) -}}
{{- end -}}
{{- /* Only the downloads are scratch. The Raft log and the stored responses must outlive the machine. */ -}}
{{- $scratch := list -}}
{{- range $models }}{{ if .huggingFace }}{{ $scratch = append $scratch (printf "model-%s" .key) }}{{ end }}{{ end -}}
{{- $_ := set $this "scratchVolumes" $scratch -}}
{{- $templates := dict -}}
{{- range $models }}{{ if .chatTemplateText }}{{ $_ := set $templates (base .chatTemplateFile) .chatTemplateText }}{{ end }}{{ end -}}
{{- if $templates -}}
{{- /* Coordinators read the templates only at startup. */ -}}
{{- $checksum := dict "podAnnotations" (dict "checksum/chat-templates" (toJson $templates | sha256sum)) -}}
{{- $_ := set $this "values" (mergeOverwrite (deepCopy $values) $checksum) -}}
{{- end -}}
{{- if $allTemplates -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" (printf "%s-chat-templates" $cluster)) | nindent 2 }}
data: {{ toJson $allTemplates }}
---
{{ end -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
spec:
  clusterIP: None
  # Coordinators become ready only after peers and nodes have reached them.
  publishNotReadyAddresses: true
  selector:
    {{- include "millrace.selector" $this | nindent 4 }}
  ports:
    - {name: quic, port: 7000, protocol: UDP}
    - {name: api, port: 8080}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
  annotations:
    millrace/models: {{ omit $set "removed" | toJson | quote }}
spec:
  serviceName: {{ $this.name }}
  replicas: {{ add $values.replicas $learners }}
  ordinals: {start: 1}
  # OrderedReady would wait for the first pod, which waits for a quorum.
  podManagementPolicy: Parallel
  minReadySeconds: {{ $values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "millrace.selector" $this | nindent 6 }}
  template:
    metadata:
      {{- include "millrace.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "millrace.podSpec" $this | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $values.shutdownDelaySeconds $values.drainSeconds 10 }}
      initContainers:
        {{- range $models }}
        {{- if .huggingFace }}
        {{- include "millrace.pullContainer" (dict "root" $ "model" . "weights" false) | nindent 8 }}
        {{- end }}
        {{- end }}
        {{- with .Values.backup.restore }}
        - name: restore
          {{- include "millrace.container" $this | nindent 10 }}
          command: [millctl, snapshot, restore]
          args:
            - {{ printf "/backup/%s" . | quote }}
            - --dir=/data/raft
            - --id=$(ORDINAL)
            - --members={{ seq (int $values.replicas) | replace " " "," }}
          env:
            - name: ORDINAL
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: backup, mountPath: /backup, readOnly: true}
        {{- end }}
      containers:
        - name: coordinator
          {{- include "millrace.container" $this | nindent 10 }}
          command: [coordinator]
          args:
            - --cluster={{ $cluster }}
            - --id=$(ORDINAL)
            - --name=$(POD_NAME)
            - --peers=$(COORDINATORS)
            - --auto-join
            {{- if $learners }}
            - --voters={{ $values.replicas }}
            {{- end }}
            - --listen=0.0.0.0:7000
            - --http=0.0.0.0:8080
            - --dir=/data/raft
            - --certs=/certs
            - --shutdown-delay={{ $values.shutdownDelaySeconds }}
            - --drain-seconds={{ $values.drainSeconds }}
            {{- if $values.serveLate }}
            - --serve-late
            {{- end }}
            {{- with $values.scaleFromZeroTimeoutSeconds }}
            - --scale-from-zero-timeout={{ . }}
            - --scale-to-zero-after={{ $values.scaleToZeroAfterSeconds | default 300 }}
            {{- end }}
            {{- with dig "maxCrossZoneGbps" "" ($.Values.zones | default dict) | toString }}
            - --max-cross-zone-gbps={{ . }}
            {{- end }}
            {{- range $models }}
            - {{ include "millrace.serveArg" . | quote }}
            {{- end }}
            {{- if .Values.api.keySecret }}
            - --api-key-file=/api-key/api-key
            {{- end }}
            {{- /* The Job that applies the settings comes later, and may fail. */}}
            {{- if include "millrace.requiresKey" . }}
            - --require-api-key
            {{- end }}
            {{- if .Values.api.adminKeySecret }}
            - --admin-key-file=/admin-key/admin-key
            {{- end }}
            {{- if or $responses.volume $s3.url }}
            - {{ printf "--response-store=%s" ($s3.url | default "/responses") | quote }}
            {{- end }}
            {{- if $s3.instanceCredentials }}
            - --response-store-instance-credentials
            {{- end }}
            {{- with $responses.ttl }}
            - --response-ttl={{ . }}
            {{- end }}
            {{- with $responses.quota }}
            - --response-quota={{ . }}
            {{- end }}
            {{- include "millrace.args" $this | nindent 12 }}
          env:
            {{- include "millrace.memberEnv" . | nindent 12 }}
            - name: ORDINAL
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: XDG_CONFIG_HOME, value: /config}
            {{- $rollouts := list }}
            {{- range $models }}{{ if .huggingFace }}{{ $rollouts = append $rollouts (include "millrace.rollout" .) }}{{ end }}{{ end }}
            {{- with $rollouts }}
            - {name: MILLRACE_ROLLOUT, value: {{ join "," . | quote }}}
            {{- end }}
            {{- with $s3.endpoint }}
            - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
            {{- end }}
            {{- with $s3.region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- with $s3.credentialsSecret }}
            - name: AWS_ACCESS_KEY_ID
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: AWS_ACCESS_KEY_ID}}
            - name: AWS_SECRET_ACCESS_KEY
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: AWS_SECRET_ACCESS_KEY}}
            {{- end }}
            {{- include "millrace.env" $this | nindent 12 }}
          ports:
            - {name: quic, containerPort: 7000, protocol: UDP}
            - {name: api, containerPort: 8080}
            - {name: health, containerPort: 9090}
          {{- include "millrace.probes" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: admin, mountPath: /config/millrace, readOnly: true}
            {{- range $models }}
            - {name: model-{{ .volumeKey }}, mountPath: /models/{{ .key }}, readOnly: true}
            {{- end }}
            {{- if $templates }}
            - {name: chat-templates, mountPath: /chat-templates, readOnly: true}
            {{- end }}
            {{- if .Values.api.keySecret }}
            - {name: api-key, mountPath: /api-key, readOnly: true}
            {{- end }}
            {{- if .Values.api.adminKeySecret }}
            - {name: admin-key, mountPath: /admin-key, readOnly: true}
            {{- end }}
            {{- if $responses.volume }}
            - {name: responses, mountPath: /responses}
            {{- end }}
            {{- with $values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: certs
          secret: {secretName: {{ $this.name }}-tls}
        {{- include "millrace.adminVolume" . | nindent 8 }}
        {{- range $models }}
        {{- if eq .key .volumeKey }}
        {{- include "millrace.modelVolume" . | nindent 8 }}
        {{- end }}
        {{- end }}
        {{- if $templates }}
        - name: chat-templates
          configMap: {name: {{ $cluster }}-chat-templates}
        {{- end }}
        {{- with .Values.api.keySecret }}
        - name: api-key
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- with .Values.api.adminKeySecret }}
        - name: admin-key
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- with $responses.volume }}
        - name: responses
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- if .Values.backup.restore }}
        - name: backup
          {{- toYaml .Values.backup.volume | nindent 10 }}
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $values.storage.size }}}
{{- /* A budget for a single replica would block every machine drain. */}}
{{- if gt (int $values.replicas) 1 }}
{{- include "millrace.disruptionBudget" (set $this "budget" (dict "minAvailable" (div $values.replicas 2 | add1 | add $learners))) }}
{{- end }}
