{{- if .Values.backup.volume }}
{{- $name := printf "%s-backup" (include "millrace.name" .) }}
{{- $this := dict "root" . "name" $name "component" "backup" "values" (pick .Values.coordinator "nodeSelector" "tolerations") }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "millrace.metadata" $this | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels:
            {{- include "millrace.selector" $this | nindent 12 }}
        spec:
          {{- include "millrace.podSpec" $this | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "millrace.millctlContainer" . | nindent 14 }}
              args: [snapshot, save, /backup/$(JOB_NAME).mr]
              env:
                - {name: XDG_CONFIG_HOME, value: /config}
                - name: JOB_NAME
                  valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
              volumeMounts:
                - {name: admin, mountPath: /config/millrace, readOnly: true}
                - {name: backup, mountPath: /backup}
          volumes:
            {{- include "millrace.adminVolume" . | nindent 12 }}
            - name: backup
              {{- toYaml .Values.backup.volume | nindent 14 }}
{{- end }}
