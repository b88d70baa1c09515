# For a Prometheus whose job "millrace" scrapes every --health port. `millctl docs observability` says what to do about each alert.
groups:
  - name: millrace
    rules:
      - alert: MillraceTargetDown
        expr: up{job="millrace"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
      - alert: MillraceNoLeader
        expr: max by (job) (millrace_raft_has_leader{job="millrace"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The coordinators have no Raft leader."
      - alert: MillraceReplicaDown
        expr: max by (job) (millrace_raft_peers_down{job="millrace"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The Raft leader does not hear every coordinator."
      - alert: MillraceFrequentElections
        expr: max by (job) (delta(millrace_raft_term{job="millrace"}[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "More than five Raft elections in 15 minutes."
      - alert: MillraceRaftDiskFull
        expr: millrace_raft_disk_full{job="millrace"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of the Raft log on {{ $labels.instance }} is full."
      - alert: MillraceCertificateExpiresSoon
        expr: |-
          min by (job, instance) (
            millrace_certificate_expiry_timestamp_seconds{job="millrace"}
            or millrace_node_certificate_expiry_timestamp_seconds{job="millrace"}
          ) - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days."
      - alert: MillraceReplicasDiverged
        expr: max by (job) (millrace_replicas_differing{job="millrace"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A coordinator's state differs from the majority's."
      - alert: MillraceIndexNearlyFull
        expr: max by (job) (millrace_index_locations{job="millrace"} / millrace_index_capacity{job="millrace"}) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The KV index is over 90 % full."
      - alert: MillraceModelUnavailable
        expr: |-
          max by (job, model) (millrace_model_usable_nodes{job="millrace", kind="decode"}) == 0
          unless max by (job, model) (millrace_pool_recommended_nodes{job="millrace"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Model {{ $labels.model }} has no usable decode node."
      - alert: MillraceRequestsFailing
        expr: |-
          sum by (job) (rate(millrace_requests_total{job="millrace", outcome=~"no_nodes|not_ready|attempts_failed|deadline_exceeded"}[5m]))
          / sum by (job) (rate(millrace_requests_total{job="millrace"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Over 5 % of requests fail in the cluster."
      - alert: MillraceRequestsShed
        expr: |-
          sum by (job) (rate(millrace_requests_total{job="millrace", outcome=~"capacity|objective|session_capacity"}[5m]))
          / sum by (job) (rate(millrace_requests_total{job="millrace"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 5 % of requests are refused for lack of capacity."
      - alert: MillraceWorkingSetFull
        expr: |-
          max by (job, model) (millrace_working_set_tokens{job="millrace"})
          / max by (job, model) (millrace_working_set_limit_tokens{job="millrace"}) > 0.9
          or sum by (job, model) (millrace_sessions_waiting{job="millrace"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The sessions of model {{ $labels.model }} are over 90 % of their KV limit, or wait for room."
      - alert: MillraceSessionsRefused
        expr: |-
          sum by (job, model) (rate(millrace_sessions_refused_total{job="millrace"}[5m])) > 0
          or sum by (job, model) (rate(millrace_sessions_abandoned_total{job="millrace"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Model {{ $labels.model }} keeps refusing sessions, or their clients give up waiting."
      - alert: MillraceSloMissed
        expr: |-
          sum by (job, model, bottleneck) (rate(millrace_model_slo_misses_total{job="millrace"}[5m]))
          > on (job, model) group_left
          0.05 * sum by (job, model) (rate(millrace_model_time_to_first_token_seconds_count{job="millrace", service_tier!="flex"}[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Over 5% of the requests of model {{ $labels.model }} are refused or late; bottleneck: {{ $labels.bottleneck }}."
      - alert: MillraceSlowFirstToken
        expr: histogram_quantile(0.95, sum by (job, model, le) (rate(millrace_model_time_to_first_token_seconds_bucket{job="millrace", service_tier!="flex"}[5m]))) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p95 TTFT of model {{ $labels.model }} is over 10 s."
      - alert: MillraceKvCacheFull
        expr: |-
          max by (job, node) (
            millrace_node_kv_cache_usage_ratio{job="millrace"} - millrace_node_flex_kv_cache_usage_ratio{job="millrace"}
          ) > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Running and pinned sequences fill the KV pool of {{ $labels.node }}."
      - alert: MillracePreemptions
        # Gateways repeat the first counter, and nodes before 0.8.0 lack the second.
        expr: |-
          max by (job, node) (
            rate(millrace_node_preemptions_total{job="millrace"}[5m]) - rate(millrace_node_flex_preemptions_total{job="millrace"}[5m])
          ) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} keeps preempting sequences."
      - alert: MillraceKvCorruption
        expr: sum by (job, node) (increase(millrace_node_attempts_failed_total{job="millrace", cause="integrity"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A KV transfer of {{ $labels.node }} failed verification."
      - alert: MillraceStreamsLost
        expr: sum by (job) (increase(millrace_proxy_streams_failed_total{job="millrace"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The proxy could not resume a stream after losing its gateway."
      - alert: MillraceTierDown
        expr: min by (job, node, tier) (millrace_node_tier_up{job="millrace"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.tier }} tier of {{ $labels.node }} is down."
      - alert: MillraceDriveLost
        expr: max by (job, node) (millrace_node_tier_lost_drives{job="millrace"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has lost a drive of its disk tier."
      - alert: MillraceEngineStalled
        expr: max by (job, node) (millrace_node_engine_stalled_seconds{job="millrace"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The engine of {{ $labels.node }} hangs in a step."
      - alert: MillraceEngineSlow
        expr: max by (job, node) (millrace_node_engine_slowdown{job="millrace"}) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is far slower than similar nodes."
      - alert: MillraceKvOffloadSlowsOthers
        expr: |-
          max by (job, node) (rate(millrace_node_kv_offload_slowed_tokens_total{job="millrace"}[5m])) > 0
          or max by (job, node) (rate(millrace_node_kv_offload_late_tokens_total{job="millrace"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "KV that {{ $labels.node }} streams from host memory keeps delaying other sequences."
      - alert: MillraceNodeCannotSendKv
        expr: max by (job, node) (max_over_time(millrace_node_unreached_receivers{job="millrace"}[5m])) > 0
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot send KV to other nodes."
      - alert: MillraceSloUnmeetable
        expr: max by (job, model, setting) (millrace_model_slo_unmeetable{job="millrace"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.model }} can meet {{ $labels.setting }}, even when idle."
      - alert: MillraceResponseStoreDown
        expr: min by (job) (millrace_responses_store_up{job="millrace"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The response store is full, hangs or fails."
      - alert: MillraceResponseQuotaReached
        expr: max by (job) (millrace_responses_tenants_at_quota{job="millrace"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenant's responses are not stored because of its quota."
