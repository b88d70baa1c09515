{{- if eq .Values.certificates.source "cert-manager" }}
{{- $cluster := include "millrace.name" . }}
{{- $caName := printf "%s-ca" $cluster }}
{{- if not .Values.certificates.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" (printf "%s-self-signed" $cluster)) | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" $caName) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $caName }}
  secretName: {{ $caName }}
  duration: 87600h
  # A renewed CA must still verify the certificates in use.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $cluster }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "millrace.metadata" (dict "root" . "name" $caName) | nindent 2 }}
spec:
  ca: {secretName: {{ $caName }}}
{{- end }}
{{- range $role := list "coordinator" "prefill" "decode" "admin" }}
{{- $name := printf "%s-%s-tls" $cluster $role }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "millrace.metadata" (dict "root" $ "name" $name "component" $role) | nindent 2 }}
spec:
  secretName: {{ $name }}
  commonName: {{ $role }}
  dnsNames: [millrace]
  uris: ["millrace://{{ $cluster }}/{{ $role }}"]
  usages: [digital signature, server auth, client auth]
  duration: {{ mul $.Values.certificates.days 24 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef:
    {{- $.Values.certificates.issuerRef | default (dict "name" $caName) | toYaml | nindent 4 }}
{{- end }}
{{- end }}
