{{- /*
Stops an upgrade from a release with another protocol, before it changes anything. Renders nothing.

Such an upgrade cannot roll: a new pod would wait for a quorum that refuses it. Replacing all pods at once would lose their emptyDirs,
which may hold the only copy of an adapter. A pod whose image is changed restarts its container and keeps those, so the message asks
for that. Afterwards all processes speak one protocol, and the upgrade rolls.
*/ -}}
{{- $firstOfProtocol := "0.9.0" -}}
{{- $isOlder := printf "<%s-0" $firstOfProtocol -}}
{{- $name := include "millrace.name" . -}}
{{- $kubectl := printf "kubectl -n %s" .Release.Namespace -}}
{{- $coordinators := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-coordinator" $name) -}}

{{- $tag := toString .Values.image.tag -}}
{{- if and (regexMatch `^v?\d+\.\d+\.\d+$` $tag) (semverCompare $isOlder $tag) -}}
  {{- fail (printf "image.tag is %s, but this chart needs images of %s or later" $tag $firstOfProtocol) -}}
{{- end -}}
{{- if .Values.coordinator.protocolMax -}}
  {{- fail "coordinator.protocolMax no longer exists: set it to 0 with the chart that is installed, and then upgrade" -}}
{{- end -}}

{{- $installed := $coordinators | dig "metadata" "labels" "app.kubernetes.io/version" $firstOfProtocol -}}
{{- if semverCompare $isOlder $installed -}}
  {{- if contains "MILLRACE_PROTOCOL_MAX" (toJson $coordinators.spec) -}}
    {{- fail "the coordinators run with coordinator.protocolMax: set it to 0 with the chart that is installed, and then upgrade" -}}
  {{- end -}}

  {{- /* The proxy speaks only HTTP, so it can roll. */ -}}
  {{- $images := dict "coordinator" (dict "" (include "millrace.image" (dict "root" . "image" "control"))) "prefill" dict "decode" dict -}}
  {{- range include "millrace.pools" . | fromJsonArray -}}
    {{- $_ := set (get $images .component) .model.key (include "millrace.image" (dict "root" $ "image" .image)) -}}
  {{- end -}}

  {{- $restarts := list -}}
  {{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
    {{- $labels := .metadata.labels | default dict -}}
    {{- $component := get $labels "app.kubernetes.io/component" -}}
    {{- $model := get $labels "millrace/model" -}}
    {{- $image := dig $component $model "" $images -}}
    {{- $isOurs := eq (get $labels "app.kubernetes.io/instance") $.Release.Name -}}
    {{- if and $isOurs $image (not .metadata.deletionTimestamp) (ne (first .spec.containers).image $image) -}}
      {{- $selector := printf "app.kubernetes.io/instance=%s,app.kubernetes.io/component=%s" $.Release.Name $component -}}
      {{- with $model }}{{ $selector = printf "%s,millrace/model=%s" $selector . }}{{ end -}}
      {{- $restarts = append $restarts (printf "%s set image pods -l %s %s=%s" $kubectl $selector $component $image) -}}
    {{- end -}}
  {{- end -}}

  {{- with uniq $restarts -}}
    {{- $backup := printf "%s exec statefulset/%s-coordinator -c coordinator -- millctl snapshot save - > before-upgrade.mr" $kubectl $name -}}
    {{- $members := printf "app.kubernetes.io/instance=%s,app.kubernetes.io/component in (coordinator,prefill,decode)" $.Release.Name -}}
    {{- $stopped := printf "%s wait pods -l '%s' --for=jsonpath='{.status.containerStatuses[0].lastState.terminated}' --timeout=1h" $kubectl $members -}}
    {{- $ready := printf "%s wait pods -l '%s' --for=condition=Ready --timeout=1h" $kubectl $members -}}
    {{- $commands := concat (list $backup) . (list $stopped $ready) | join "\n  " -}}
    {{- $cause := printf "release %s cannot roll to %s, which has another protocol. Nothing was changed." $installed $.Chart.AppVersion -}}
    {{- fail (printf "%s Run these commands, which interrupt service, and then repeat this upgrade:\n\n  %s\n" $cause $commands) -}}
  {{- end -}}
{{- end -}}
