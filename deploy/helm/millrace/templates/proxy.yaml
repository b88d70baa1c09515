{{- $cluster := include "millrace.name" . -}}
{{- $values := .Values.proxy -}}
{{- $this := dict "root" . "name" (printf "%s-proxy" $cluster) "component" "proxy" "image" "control" "values" $values -}}
{{- $_ := set $this "leavesEarly" true -}}
{{- $mounts := $values.extraVolumeMounts | default list -}}
{{- $volumes := $values.extraVolumes | default list -}}
{{- $annotations := .Values.service.annotations | default dict | deepCopy -}}
{{- $appProtocol := .Values.service.appProtocol -}}
{{- with .Values.api.tlsSecret -}}
  {{- /* Gateways read appProtocol, but Traefik's Ingress provider only this annotation. */ -}}
  {{- $appProtocol = $appProtocol | default "https" -}}
  {{- $annotations = merge $annotations (dict "traefik.ingress.kubernetes.io/service.serversscheme" "https") -}}
  {{- $mounts = prepend $mounts (dict "name" "tls" "mountPath" "/tls" "readOnly" true) -}}
  {{- $volumes = prepend $volumes (dict "name" "tls" "secret" (dict "secretName" .)) -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" $cluster "component" "proxy") | nindent 2 }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "millrace.selector" $this | nindent 4 }}
  ports:
    - name: api
      port: {{ .Values.service.port }}
      targetPort: api
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
      {{- with $appProtocol }}
      appProtocol: {{ quote . }}
      {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "millrace.selector" $this | nindent 6 }}
  template:
    metadata:
      {{- include "millrace.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "millrace.podSpec" $this | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $values.shutdownDelaySeconds $values.drainSeconds 10 }}
      containers:
        - name: proxy
          {{- include "millrace.container" $this | nindent 10 }}
          command: [millproxy]
          args:
            - --listen=0.0.0.0:8080
            - --gateways={{ include "millrace.coordinatorDomain" . }}:8080
            - --shutdown-delay={{ $values.shutdownDelaySeconds }}
            - --drain-seconds={{ $values.drainSeconds }}
            {{- if .Values.api.tlsSecret }}
            - --tls-cert=/tls/tls.crt
            - --tls-key=/tls/tls.key
            {{- end }}
            {{- include "millrace.args" $this | nindent 12 }}
          env:
            {{- include "millrace.env" $this | nindent 12 }}
          ports:
            - {name: api, containerPort: 8080}
            - {name: health, containerPort: 9090}
          {{- include "millrace.probes" . | nindent 10 }}
          {{- with $mounts }}
          volumeMounts:
            {{- toYaml . | nindent 12 }}
          {{- end }}
      {{- with $volumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- include "millrace.disruptionBudget" (set $this "budget" (dict "maxUnavailable" 1 "unhealthyPodEvictionPolicy" "AlwaysAllow")) }}
