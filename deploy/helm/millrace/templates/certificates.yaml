{{- if eq .Values.certificates.source "chart" }}
{{- $cluster := include "millrace.name" . }}
{{- $caName := printf "%s-ca" $cluster }}
{{- $ca := dict }}
{{- with lookup "v1" "Secret" .Release.Namespace $caName }}
  {{- $ca = buildCustomCert (get .data "tls.crt") (get .data "tls.key") }}
{{- else }}
  {{- $ca = genCAWithKey $caName 3650 (genPrivateKey "ecdsa") }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" $caName) | nindent 2 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}

{{- /* A certificate is kept until one of its inputs changes. */}}
{{- $inputs := list $ca.Cert .Values.certificates.generation .Values.certificates.days | toJson | sha256sum }}
{{- range $role := list "coordinator" "prefill" "decode" "admin" }}
{{- $name := printf "%s-%s-tls" $cluster $role }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $name }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "millrace.metadata" (dict "root" $ "name" $name "component" $role) | nindent 2 }}
  annotations:
    millrace/inputs: {{ quote $inputs }}
type: kubernetes.io/tls
data:
  {{- if eq (dig "metadata" "annotations" "millrace/inputs" "" $existing) $inputs }}
  {{- toYaml $existing.data | nindent 2 }}
  {{- else }}
  {{- $dnsNames := list "millrace" (printf "%s.%s.millrace" $role $cluster) }}
  {{- $leaf := genSignedCertWithKey $role nil $dnsNames (int $.Values.certificates.days) $ca (genPrivateKey "ecdsa") }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $leaf.Cert }}
  tls.key: {{ b64enc $leaf.Key }}
  {{- end }}
{{- end }}
{{- end }}
