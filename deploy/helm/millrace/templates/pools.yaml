{{- $cluster := include "millrace.name" . -}}
{{- $signals := dict "prefill" "millrace_node_queued_tokens" "decode" "millrace_node_kv_cache_usage_ratio" -}}
{{- range $model := include "millrace.models" . | fromJsonArray }}
{{- range $role, $values := pick $model "prefill" "decode" }}
{{- $name := printf "%s-%s-%s" $cluster $model.key $role }}
{{- $this := dict "root" $ "name" $name "component" $role "model" $model "image" "node-cpu" "values" $values }}
{{- if $values.gpu }}
  {{- $_ := set $this "image" "node-cuda" }}
  {{- $_ = set $values "resources" (mergeOverwrite (dict "limits" (dict "nvidia.com/gpu" 1)) ($values.resources | default dict)) }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
spec:
  {{- if not $values.autoscaling.enabled }}
  replicas: {{ $values.replicas }}
  {{- end }}
  progressDeadlineSeconds: 3600
  strategy:
    rollingUpdate:
      {{- toYaml $values.rollingUpdate | nindent 6 }}
  selector:
    matchLabels:
      {{- include "millrace.selector" $this | nindent 6 }}
  template:
    metadata:
      {{- include "millrace.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "millrace.podSpec" $this | nindent 6 }}
      # A node migrates its requests within 20 s of SIGTERM.
      terminationGracePeriodSeconds: 30
      {{- if $model.huggingFace }}
      initContainers:
        {{- include "millrace.pullContainer" (dict "root" $ "model" $model "weights" true) | nindent 8 }}
      {{- end }}
      containers:
        - name: {{ $role }}
          {{- include "millrace.container" $this | nindent 10 }}
          command: [{{ $role }}-node]
          args:
            - --cluster={{ $cluster }}
            - --name=$(POD_NAME)
            - --coordinators=$(COORDINATORS)
            - --listen=$(POD_IP):7000
            - --lanes-port=7001
            {{- with $values.dataConnections }}
            - --data-connections={{ . }}
            {{- end }}
            - --certs=/certs
            - {{ printf "--model=%s" $model.location | quote }}
            - {{ printf "--model-name=%s" $model.servedName | quote }}
            - --dtype={{ $model.dtype }}
            - --kv-dtype={{ $model.kvDtype }}
            - --block-tokens={{ $model.blockTokens }}
            - --kv-cache-size={{ $values.kvCacheSize }}
            {{- if $values.gpu }}
            - --gpu-memory-utilization={{ $values.gpuMemoryUtilization }}
            {{- end }}
            {{- with $values.kvHostSize }}
            - --kv-host-size={{ . }}
            {{- end }}
            {{- with $values.kvDisk.size }}
            - --kv-disk=/kv-disk
            - --kv-disk-size={{ . }}
            {{- end }}
            {{- if $.Values.kvShared.volume }}
            - --kv-shared=/kv-shared
            - --kv-shared-size={{ required "kvShared.size is required with kvShared.volume" $.Values.kvShared.size }}
            {{- end }}
            - --threads=$(CPU_REQUEST)
            {{- include "millrace.args" $this | nindent 12 }}
          env:
            {{- include "millrace.memberEnv" $ | nindent 12 }}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: CPU_REQUEST
              valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: "1"}}
            {{- include "millrace.env" $this | nindent 12 }}
          ports:
            - {name: quic, containerPort: 7000, protocol: UDP}
            - {name: kv, containerPort: 7001, protocol: UDP}
            - {name: health, containerPort: 9090}
          {{- include "millrace.probes" $ | nindent 10 }}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: model-{{ $model.key }}, mountPath: /models/{{ $model.key }}, readOnly: true}
            {{- if $values.kvDisk.size }}
            - {name: kv-disk, mountPath: /kv-disk}
            {{- end }}
            {{- if $.Values.kvShared.volume }}
            - {name: kv-shared, mountPath: /kv-shared}
            {{- end }}
      volumes:
        {{- if $values.kvDisk.size }}
        - name: kv-disk
          {{- $values.kvDisk.volume | default (dict "emptyDir" dict) | toYaml | nindent 10 }}
        {{- end }}
        {{- with $.Values.kvShared.volume }}
        - name: kv-shared
          {{- toYaml . | nindent 10 }}
        {{- end }}
        - name: certs
          secret: {secretName: {{ $cluster }}-{{ $role }}-tls}
        {{- include "millrace.modelVolume" $model | nindent 8 }}
{{- include "millrace.disruptionBudget" (set $this "budget" (dict "maxUnavailable" 1 "unhealthyPodEvictionPolicy" "AlwaysAllow")) }}
{{- if $values.autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ $values.autoscaling.minReplicas }}
  maxReplicas: {{ $values.autoscaling.maxReplicas }}
  metrics:
    - type: Pods
      pods:
        metric: {name: {{ get $signals $role }}}
        target: {type: AverageValue, averageValue: {{ quote $values.autoscaling.target }}}
  behavior:
    # Each removed pod takes its prefix cache with it.
    scaleDown:
      policies:
        - {type: Pods, value: 1, periodSeconds: 120}
{{- end }}
{{- end }}
{{- end }}
