{{/*
How the coordinators learn of each model, as JSON. Takes the root context.

An install puts all models into their flags. An upgrade leaves a new model out, so that no coordinator restarts, and a Job adds it to
the Raft log. If such a model changes later, it moves into the flags, which take precedence. The StatefulSet's annotation remembers:
  flags   the keys of the models in the flags
  added   by key, a digest of what the Job was given
  logged  the names in the Raft log
  names   the served names of all models
The result also has `removed`, the logged names that the values no longer have.
*/}}
{{- define "millrace.modelSet" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-coordinator" (include "millrace.name" .)) -}}
{{- $before := $running | dig "metadata" "annotations" "millrace/models" "{}" | fromJson -}}
{{- $models := include "millrace.models" . | fromJsonArray -}}
{{- $flagged := $before.flags | default list -}}

{{- /* A coordinator needs one model in its flags, and a restored log may lack the added ones. */ -}}
{{- $canAdd := false -}}
{{- range $models }}{{ if has .key $flagged }}{{ $canAdd = not $.Values.backup.restore }}{{ end }}{{ end -}}

{{- $set := dict "flags" list "added" dict "logged" list "removed" list -}}
{{- $names := list -}}
{{- range $models -}}
  {{- $given := list (include "millrace.serveArg" .) .huggingFace .volume .chatTemplateText -}}
  {{- $digest := toJson $given | sha256sum | trunc 16 -}}
  {{- $earlier := dig "added" .key "" $before -}}
  {{- $isNew := and (not $earlier) (not (has .key $flagged)) (not (has .servedName ($before.names | default list))) -}}
  {{- if and $canAdd (or $isNew (eq $earlier $digest)) -}}
    {{- $_ := set $set.added .key $digest -}}
    {{- $_ = set $set "logged" (append $set.logged .servedName) -}}
  {{- else -}}
    {{- $_ := set $set "flags" (append $set.flags .key) -}}
  {{- end -}}
  {{- $names = append $names .servedName -}}
{{- end -}}

{{- range $before.logged -}}
  {{- $list := has . $names | ternary "logged" "removed" -}}
  {{- $_ := set $set $list (append (get $set $list) . | uniq) -}}
{{- end -}}
{{- toJson (set $set "names" $names) -}}
{{- end -}}
