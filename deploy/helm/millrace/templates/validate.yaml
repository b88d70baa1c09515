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
{{- if and .Values.service.nodePort (eq .Values.service.type "ClusterIP") -}}
  {{- fail "service.nodePort needs service.type NodePort or LoadBalancer" -}}
{{- end -}}
{{- /* Helm deletes a value that a file leaves empty, as a template does with an unset variable. */ -}}
{{- range list "keySecret" "tlsSecret" -}}
  {{- if not (hasKey $.Values.api .) -}}
    {{- fail (printf "api.%s has no value, which would leave the API unprotected; name a Secret, or remove the line" .) -}}
  {{- end -}}
{{- end -}}
{{- if not (has (dig "auth.required" false (.Values.settings | default dict) | toString) (list "true" "false")) -}}
  {{- fail "settings.auth.required must be true or false" -}}
{{- end -}}
{{- /* An upgrade without --reuse-values forgets every value that it does not give. */ -}}
{{- $guards := list
  (list "StatefulSet" "coordinator" "--api-key-file=/api-key/" "api.keySecret" (or .Values.api.keySecret (include "millrace.requiresKey" .)))
  (list "Deployment" "proxy" "--tls-cert=/tls/" "api.tlsSecret" .Values.api.tlsSecret) -}}
{{- range $guards -}}
  {{- $running := lookup "apps/v1" (index . 0) $.Release.Namespace (printf "%s-%s" $name (index . 1)) | dig "spec" dict | toJson -}}
  {{- if and (contains (index . 2) $running) (not (index . 4)) (not $.Values.api.allowUnprotected) -}}
    {{- fail (printf "this upgrade would remove %s; give it again, or set api.allowUnprotected=true" (index . 3)) -}}
  {{- end -}}
{{- end -}}
{{- $responses := .Values.responses | default dict -}}
{{- $s3 := $responses.s3 | default dict -}}
{{- if and $responses.volume $s3.url -}}
  {{- fail "responses takes only one of volume and s3.url" -}}
{{- end -}}
{{- if and $s3.url (eq (empty $s3.credentialsSecret) (empty $s3.instanceCredentials)) -}}
  {{- fail "responses.s3 needs exactly one of credentialsSecret and instanceCredentials" -}}
{{- end -}}
{{- if and (not $s3.url) (or $s3.endpoint $s3.region $s3.credentialsSecret $s3.instanceCredentials) -}}
  {{- fail "responses.s3 needs a url" -}}
{{- end -}}
{{- if and (or $responses.ttl $responses.quota) (not (or $responses.volume $s3.url)) -}}
  {{- fail "responses.ttl and responses.quota need responses.volume or responses.s3.url" -}}
{{- end -}}
{{- with .Values.ingress -}}
  {{- if and .enabled (not .hosts) }}{{ fail "ingress.hosts needs an entry, such as {host: llm.example.com}" }}{{ end -}}
{{- end -}}
{{- with .Values.httpRoute -}}
  {{- if and .enabled (not .parentRefs) }}{{ fail "httpRoute.parentRefs must name a Gateway" }}{{ end -}}
{{- end -}}
{{- $exposures := dict
  (printf "service.type %s" .Values.service.type) (ne .Values.service.type "ClusterIP")
  "ingress.enabled" (.Values.ingress).enabled
  "httpRoute.enabled" (.Values.httpRoute).enabled -}}
{{- range $setting, $isSet := $exposures -}}
  {{- if and $isSet (not (include "millrace.mayExpose" $)) -}}
    {{- fail (printf "%s would expose the API without a key; set api.keySecret, or api.allowUnprotected=true" $setting) -}}
  {{- end -}}
{{- end -}}
{{- with .Values.serviceAccount -}}
  {{- if and .annotations (not .create) }}{{ fail "serviceAccount.annotations needs serviceAccount.create" }}{{ end -}}
{{- end -}}

{{- $served := dict -}}
{{- range $model := include "millrace.models" . | fromJsonArray -}}
  {{- $at := printf "models.%s" .key -}}
  {{- if not (regexMatch "^[a-z0-9]([-a-z0-9]{0,38}[a-z0-9])?$" .key) -}}
    {{- fail (printf "%s: the key must be a DNS label of at most 40 characters; put other names in servedName" $at) -}}
  {{- end -}}
  {{- if and $.Values.huggingFace.cacheVolume (eq (toString $.Values.huggingFace.peers) "false") -}}
    {{- fail "huggingFace.cacheVolume needs huggingFace.peers" -}}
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
  {{- range $name, $module := (.lora).modules -}}
    {{- if and $module.path (not (hasPrefix "/" $module.path)) (not $model.volume) -}}
      {{- fail (printf "%s.lora.modules.%s needs huggingFace, an absolute path, or a path in the model's volume" $at $name) -}}
    {{- end -}}
  {{- end -}}
  {{- if and .chatTemplate (not .chatTemplateText) -}}
    {{- if or (contains "," .chatTemplate) (not (or .volume (hasPrefix "/" .chatTemplate))) -}}
      {{- fail (printf "%s.chatTemplate needs Jinja text (see --set-file), an absolute path, or a path in the model's volume, without commas" $at) -}}
    {{- end -}}
  {{- end -}}
  {{- with .speculativeConfig -}}
    {{- if and $model.draftModel (or .model .revision (eq .method "ngram")) -}}
      {{- fail (printf "%s.draftModel does not go with a speculativeConfig that has a model, a revision or the method ngram" $at) -}}
    {{- end -}}
    {{- if and (has .method (list "eagle3" "draft_model")) (not (or .model $model.draftModel)) -}}
      {{- fail (printf "%s.speculativeConfig needs model, or draftModel beside it" $at) -}}
    {{- end -}}
  {{- end -}}
  {{- with .draftModel -}}
    {{- if and .huggingFace (or .volume .path) -}}
      {{- fail (printf "%s.draftModel takes either huggingFace, or volume and path" $at) -}}
    {{- end -}}
    {{- if not (or .huggingFace .volume (and .path $model.volume)) -}}
      {{- fail (printf "%s.draftModel needs huggingFace, a volume, or a path in the model's volume" $at) -}}
    {{- end -}}
  {{- end -}}
{{- else -}}
  {{- fail "models needs an entry, for example --set models.smollm2.huggingFace=HuggingFaceTB/SmolLM2-135M-Instruct" -}}
{{- end -}}
