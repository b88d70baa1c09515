{{- /* Rules that values.schema.json cannot state, or not with a useful message. Renders nothing. */ -}}
{{- if not .Values.image.repository -}}
  {{- fail "image.repository is required: the prefix of the images from `make images`" -}}
{{- end -}}
{{- $name := include "millrace.name" . -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) -}}
  {{- fail (printf "%q must be a DNS label of at most 40 characters: change the release name or fullnameOverride" $name) -}}
{{- end -}}
{{- if and .Values.backup.restore (not .Values.backup.volume) -}}
  {{- fail "backup.restore needs backup.volume" -}}
{{- end -}}
{{- if and .Values.certificates.issuerRef (eq .Values.certificates.source "chart") -}}
  {{- fail "certificates.issuerRef needs certificates.source=cert-manager" -}}
{{- end -}}

{{- $served := dict -}}
{{- range $model := include "millrace.models" . | fromJsonArray -}}
  {{- $at := printf "models.%s" .key -}}
  {{- if not (regexMatch "^[a-z0-9]([-a-z0-9]{0,38}[a-z0-9])?$" .key) -}}
    {{- fail (printf "%s: the key must be a DNS label of at most 40 characters; put other names in servedName" $at) -}}
  {{- end -}}
  {{- if eq (empty .huggingFace) (empty .volume) -}}
    {{- fail (printf "%s needs exactly one of huggingFace and volume" $at) -}}
  {{- end -}}
  {{- if and .huggingFace .path -}}
    {{- fail (printf "%s.path applies only to a volume" $at) -}}
  {{- end -}}
  {{- if hasKey $served .servedName -}}
    {{- fail (printf "%s and %s have the same servedName" (get $served .servedName) $at) -}}
  {{- end -}}
  {{- $_ := set $served .servedName $at -}}
  {{- range $role, $pool := pick $model "prefill" "decode" -}}
    {{- if and (eq .kvCacheSize "auto") (not .gpu) (not (dig "resources" "limits" "memory" "" $pool)) -}}
      {{- fail (printf "%s.%s.kvCacheSize must be a size, such as 8GiB, without a memory limit" $at $role) -}}
    {{- end -}}
    {{- if and .kvHostSize (not .gpu) -}}
      {{- fail (printf "%s.%s.kvHostSize needs gpu: true; on a CPU, kvCacheSize sizes the one KV pool" $at $role) -}}
    {{- end -}}
    {{- if and .gpu (ne $model.dtype $model.kvDtype) -}}
      {{- fail (printf "%s.kvDtype must equal dtype on a GPU" $at) -}}
    {{- end -}}
    {{- if gt .autoscaling.minReplicas .autoscaling.maxReplicas -}}
      {{- fail (printf "%s.%s.autoscaling.minReplicas exceeds maxReplicas" $at $role) -}}
    {{- end -}}
  {{- end -}}
{{- else -}}
  {{- fail "models needs an entry, for example --set models.smollm2.huggingFace=HuggingFaceTB/SmolLM2-135M-Instruct" -}}
{{- end -}}
