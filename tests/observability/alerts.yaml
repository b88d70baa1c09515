# promtool test rules: each alert fires on the first set of series, and stays silent on a near miss.
rule_files: [../../deploy/helm/millrace/files/alerts.yaml]
tests:
  - name: MillraceTargetDown fires
    interval: 1m
    input_series:
      - {series: 'up{job="millrace", instance="a"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceTargetDown
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, instance: a}
            exp_annotations: {summary: "Prometheus cannot scrape a."}
  - name: MillraceTargetDown is silent
    interval: 1m
    input_series:
      - {series: 'up{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceTargetDown}]
  - name: MillraceNoLeader fires
    interval: 1m
    input_series:
      - {series: 'millrace_raft_has_leader{job="millrace", instance="a"}', values: 0x40}
      - {series: 'millrace_raft_has_leader{job="millrace", instance="b"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceNoLeader
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical}
            exp_annotations: {summary: "The coordinators have no Raft leader."}
  - name: MillraceNoLeader is silent
    interval: 1m
    input_series:
      - {series: 'millrace_raft_has_leader{job="millrace", instance="a"}', values: 0x40}
      - {series: 'millrace_raft_has_leader{job="millrace", instance="b"}', values: 1x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceNoLeader}]
  - name: MillraceReplicaDown fires
    interval: 1m
    input_series:
      - {series: 'millrace_raft_peers_down{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceReplicaDown
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning}
            exp_annotations: {summary: "The Raft leader does not hear every coordinator."}
  - name: MillraceReplicaDown is silent
    interval: 1m
    input_series:
      - {series: 'millrace_raft_peers_down{job="millrace", instance="a"}', values: 0x26 1x2 0x10}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceReplicaDown}]
  - name: MillraceFrequentElections fires
    interval: 1m
    input_series:
      - {series: 'millrace_raft_term{job="millrace", instance="a"}', values: 1+1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceFrequentElections
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning}
            exp_annotations: {summary: "More than five Raft elections in 15 minutes."}
  - name: MillraceFrequentElections is silent
    interval: 1m
    input_series:
      - {series: 'millrace_raft_term{job="millrace", instance="a"}', values: 1x24 4x16}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceFrequentElections}]
  - name: MillraceRaftDiskFull fires
    interval: 1m
    input_series:
      - {series: 'millrace_raft_disk_full{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceRaftDiskFull
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical, instance: a}
            exp_annotations: {summary: "The disk of the Raft log on a is full."}
  - name: MillraceRaftDiskFull is silent
    interval: 1m
    input_series:
      - {series: 'millrace_raft_disk_full{job="millrace", instance="a"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceRaftDiskFull}]
  - name: MillraceCertificateExpiresSoon fires
    interval: 1m
    input_series:
      - {series: 'millrace_certificate_expiry_timestamp_seconds{job="millrace", instance="a"}', values: 1200000x40}
      - {series: 'millrace_node_certificate_expiry_timestamp_seconds{job="millrace", instance="b", node="n"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceCertificateExpiresSoon
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, instance: a}
            exp_annotations: {summary: "The certificate of a expires within 14 days."}
          - exp_labels: {job: millrace, severity: warning, instance: b}
            exp_annotations: {summary: "The certificate of b expires within 14 days."}
  - name: MillraceCertificateExpiresSoon is silent
    interval: 1m
    input_series:
      - {series: 'millrace_certificate_expiry_timestamp_seconds{job="millrace", instance="a"}', values: 1220000x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceCertificateExpiresSoon}]
  - name: MillraceReplicasDiverged fires
    interval: 1m
    input_series:
      - {series: 'millrace_replicas_differing{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceReplicasDiverged
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical}
            exp_annotations: {summary: "A coordinator's state differs from the majority's."}
  - name: MillraceReplicasDiverged is silent
    interval: 1m
    input_series:
      - {series: 'millrace_replicas_differing{job="millrace", instance="a"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceReplicasDiverged}]
  - name: MillraceIndexNearlyFull fires
    interval: 1m
    input_series:
      - {series: 'millrace_index_locations{job="millrace", instance="a"}', values: 95x40}
      - {series: 'millrace_index_capacity{job="millrace", instance="a"}', values: 100x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceIndexNearlyFull
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning}
            exp_annotations: {summary: "The KV index is over 90 % full."}
  - name: MillraceIndexNearlyFull is silent
    interval: 1m
    input_series:
      - {series: 'millrace_index_locations{job="millrace", instance="a"}', values: 80x40}
      - {series: 'millrace_index_capacity{job="millrace", instance="a"}', values: 100x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceIndexNearlyFull}]
  - name: MillraceModelUnavailable fires
    interval: 1m
    input_series:
      - {series: 'millrace_model_usable_nodes{job="millrace", model="m", kind="decode"}', values: 0x40}
      - {series: 'millrace_model_usable_nodes{job="millrace", model="m", kind="prefill"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceModelUnavailable
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical, model: m}
            exp_annotations: {summary: "Model m has no usable decode node."}
  - name: MillraceModelUnavailable is silent
    interval: 1m
    input_series:
      - {series: 'millrace_model_usable_nodes{job="millrace", model="m", kind="decode"}', values: 2x40}
      - {series: 'millrace_model_usable_nodes{job="millrace", model="m", kind="prefill"}', values: 0x40}
      - {series: 'millrace_model_usable_nodes{job="millrace", model="idle", kind="decode"}', values: 0x40}
      - {series: 'millrace_pool_recommended_nodes{job="millrace", model="idle", role="decode"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceModelUnavailable}]
  - name: MillraceRequestsFailing fires
    interval: 1m
    input_series:
      - {series: 'millrace_requests_total{job="millrace", outcome="ok"}', values: 0+90x40}
      - {series: 'millrace_requests_total{job="millrace", outcome="no_nodes"}', values: 0+30x40}
      - {series: 'millrace_requests_total{job="millrace", outcome="invalid_api_key"}', values: 0+50x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceRequestsFailing
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical}
            exp_annotations: {summary: "Over 5 % of requests fail in the cluster."}
  - name: MillraceRequestsFailing is silent
    interval: 1m
    input_series:
      - {series: 'millrace_requests_total{job="millrace", outcome="ok"}', values: 0+90x40}
      - {series: 'millrace_requests_total{job="millrace", outcome="no_nodes"}', values: 0+1x40}
      - {series: 'millrace_requests_total{job="millrace", outcome="invalid_api_key"}', values: 0+50x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceRequestsFailing}]
  - name: MillraceRequestsShed fires
    interval: 1m
    input_series:
      - {series: 'millrace_requests_total{job="millrace", outcome="ok"}', values: 0+90x40}
      - {series: 'millrace_requests_total{job="millrace", outcome="capacity"}', values: 0+30x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceRequestsShed
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning}
            exp_annotations: {summary: "Over 5 % of requests are refused for lack of capacity."}
  - name: MillraceRequestsShed is silent
    interval: 1m
    input_series:
      - {series: 'millrace_requests_total{job="millrace", outcome="ok"}', values: 0+90x40}
      - {series: 'millrace_requests_total{job="millrace", outcome="capacity"}', values: 0+1x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceRequestsShed}]
  - name: MillraceWorkingSetFull fires
    interval: 1m
    input_series:
      - {series: 'millrace_working_set_tokens{job="millrace", model="m", instance="a"}', values: 950x40}
      - {series: 'millrace_working_set_tokens{job="millrace", model="m", instance="b"}', values: 950x20 0 950x19}
      - {series: 'millrace_working_set_limit_tokens{job="millrace", model="m", instance="a"}', values: 1000x40}
      - {series: 'millrace_working_set_limit_tokens{job="millrace", model="m", instance="b"}', values: 1000x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceWorkingSetFull
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, model: m}
            exp_annotations: {summary: "The sessions of model m are over 90 % of their KV limit, or wait for room."}
  - name: MillraceWorkingSetFull is silent
    interval: 1m
    input_series:
      - {series: 'millrace_working_set_tokens{job="millrace", model="m", instance="a"}', values: 800x40}
      - {series: 'millrace_working_set_tokens{job="millrace", model="m", instance="b"}', values: 800x40}
      - {series: 'millrace_working_set_limit_tokens{job="millrace", model="m", instance="a"}', values: 1000x40}
      - {series: 'millrace_working_set_limit_tokens{job="millrace", model="m", instance="b"}', values: 1000x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceWorkingSetFull}]
  - name: MillraceSessionsRefused fires
    interval: 1m
    input_series:
      - {series: 'millrace_sessions_refused_total{job="millrace", model="m", instance="a"}', values: 0x40}
      - {series: 'millrace_sessions_refused_total{job="millrace", model="m", instance="b"}', values: 0+1x40}
      - {series: 'millrace_sessions_abandoned_total{job="millrace", model="left", instance="b"}', values: 0+1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceSessionsRefused
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, model: m}
            exp_annotations: {summary: "Model m keeps refusing sessions, or their clients give up waiting."}
          - exp_labels: {job: millrace, severity: warning, model: left}
            exp_annotations: {summary: "Model left keeps refusing sessions, or their clients give up waiting."}
  - name: MillraceSessionsRefused is silent
    interval: 1m
    input_series:
      - {series: 'millrace_sessions_refused_total{job="millrace", model="m", instance="a"}', values: 7x40}
      - {series: 'millrace_sessions_refused_total{job="millrace", model="m", instance="b"}', values: 0x22 3x17}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceSessionsRefused}]
  - name: MillraceSloMissed fires
    interval: 1m
    input_series:
      - {series: 'millrace_model_time_to_first_token_seconds_count{job="millrace", model="m"}', values: 0+100x40}
      - {series: 'millrace_model_slo_misses_total{job="millrace", model="m", outcome="late", bottleneck="prefill"}', values: 0+3x40}
      - {series: 'millrace_model_slo_misses_total{job="millrace", model="m", outcome="refused", bottleneck="prefill"}', values: 0+3x40}
      - {series: 'millrace_model_slo_misses_total{job="millrace", model="m", outcome="late", bottleneck="retry"}', values: 0+1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceSloMissed
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, model: m, bottleneck: prefill}
            exp_annotations: {summary: "Over 5% of the requests of model m are refused or late; bottleneck: prefill."}
  - name: MillraceSloMissed is silent
    interval: 1m
    input_series:
      - {series: 'millrace_model_time_to_first_token_seconds_count{job="millrace", model="m"}', values: 0+100x40}
      - {series: 'millrace_model_slo_misses_total{job="millrace", model="m", outcome="late", bottleneck="prefill"}', values: 0+4x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceSloMissed}]
  - name: MillraceSlowFirstToken fires
    interval: 1m
    input_series:
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", le="10"}', values: 0+50x40}
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", le="30"}', values: 0+100x40}
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", le="+Inf"}', values: 0+100x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceSlowFirstToken
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, model: m}
            exp_annotations: {summary: "The p95 TTFT of model m is over 10 s."}
  - name: MillraceSlowFirstToken is silent
    interval: 1m
    input_series:
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", le="10"}', values: 0+99x40}
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", le="30"}', values: 0+100x40}
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", le="+Inf"}', values: 0+100x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceSlowFirstToken}]
  - name: MillraceKvCacheFull fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_kv_cache_usage_ratio{job="millrace", node="decode-1"}', values: 0.99x40}
      - {series: 'millrace_node_flex_kv_cache_usage_ratio{job="millrace", node="decode-1"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceKvCacheFull
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: decode-1}
            exp_annotations: {summary: "Running and pinned sequences fill the KV pool of decode-1."}
  - name: MillraceKvCacheFull is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_kv_cache_usage_ratio{job="millrace", node="decode-1"}', values: 0.9x40}
      - {series: 'millrace_node_flex_kv_cache_usage_ratio{job="millrace", node="decode-1"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceKvCacheFull}]
  - name: MillracePreemptions fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_preemptions_total{job="millrace", node="decode-1"}', values: 0+30x40}
      - {series: 'millrace_node_flex_preemptions_total{job="millrace", node="decode-1"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillracePreemptions
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: decode-1}
            exp_annotations: {summary: "decode-1 keeps preempting sequences."}
  - name: MillracePreemptions is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_preemptions_total{job="millrace", node="decode-1"}', values: 0+1x40}
      - {series: 'millrace_node_flex_preemptions_total{job="millrace", node="decode-1"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillracePreemptions}]
  - name: Flex work pages nobody
    interval: 1m
    input_series:
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", service_tier="flex", le="10"}', values: 0x40}
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", service_tier="flex", le="30"}', values: 0+100x40}
      - {series: 'millrace_model_time_to_first_token_seconds_bucket{job="millrace", model="m", service_tier="flex", le="+Inf"}', values: 0+100x40}
      - {series: 'millrace_node_kv_cache_usage_ratio{job="millrace", instance="n", node="decode-1"}', values: 0.99x40}
      - {series: 'millrace_node_flex_kv_cache_usage_ratio{job="millrace", instance="n", node="decode-1"}', values: 0.5x40}
      - {series: 'millrace_node_preemptions_total{job="millrace", instance="n", node="decode-1"}', values: 0+30x40}
      - {series: 'millrace_node_preemptions_total{job="millrace", instance="gateway", node="decode-1"}', values: 0+30x40}
      - {series: 'millrace_node_flex_preemptions_total{job="millrace", instance="n", node="decode-1"}', values: 0+29x40}
    alert_rule_test:
      - {eval_time: 29m, alertname: MillraceSlowFirstToken}
      - {eval_time: 29m, alertname: MillraceKvCacheFull}
      - {eval_time: 29m, alertname: MillracePreemptions}
  - name: MillracePreemptions fires beside flex work
    interval: 1m
    input_series:
      - {series: 'millrace_node_preemptions_total{job="millrace", instance="n", node="decode-1"}', values: 0+60x40}
      - {series: 'millrace_node_flex_preemptions_total{job="millrace", instance="n", node="decode-1"}', values: 0+30x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillracePreemptions
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: decode-1}
            exp_annotations: {summary: "decode-1 keeps preempting sequences."}
  - name: MillraceKvCorruption fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_attempts_failed_total{job="millrace", node="decode-1", cause="integrity"}', values: 0x25 1x15}
      - {series: 'millrace_node_attempts_failed_total{job="millrace", node="decode-1", cause="no_capacity"}', values: 0+5x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceKvCorruption
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: decode-1}
            exp_annotations: {summary: "A KV transfer of decode-1 failed verification."}
  - name: MillraceKvCorruption is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_attempts_failed_total{job="millrace", node="decode-1", cause="integrity"}', values: 1x40}
      - {series: 'millrace_node_attempts_failed_total{job="millrace", node="decode-1", cause="no_capacity"}', values: 0+5x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceKvCorruption}]
  - name: MillraceStreamsLost fires
    interval: 1m
    input_series:
      - {series: 'millrace_proxy_streams_failed_total{job="millrace", instance="a"}', values: 0x25 1x15}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceStreamsLost
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning}
            exp_annotations: {summary: "The proxy could not resume a stream after losing its gateway."}
  - name: MillraceStreamsLost is silent
    interval: 1m
    input_series:
      - {series: 'millrace_proxy_streams_failed_total{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceStreamsLost}]
  - name: MillraceTierDown fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_tier_up{job="millrace", node="decode-1", tier="disk"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceTierDown
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: decode-1, tier: disk}
            exp_annotations: {summary: "The disk tier of decode-1 is down."}
  - name: MillraceTierDown is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_tier_up{job="millrace", node="decode-1", tier="disk"}', values: 1x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceTierDown}]
  - name: MillraceDriveLost fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_tier_lost_drives{job="millrace", node="decode-1", tier="disk"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceDriveLost
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: decode-1}
            exp_annotations: {summary: "decode-1 has lost a drive of its disk tier."}
  - name: MillraceDriveLost is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_tier_lost_drives{job="millrace", node="decode-1", tier="disk"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceDriveLost}]
  - name: MillraceEngineStalled fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_engine_stalled_seconds{job="millrace", instance="a", node="n"}', values: 40x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceEngineStalled
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical, node: n}
            exp_annotations: {summary: "The engine of n hangs in a step."}
  - name: MillraceEngineStalled is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_engine_stalled_seconds{job="millrace", instance="a", node="n"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceEngineStalled}]
  - name: MillraceEngineSlow fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_engine_slowdown{job="millrace", instance="a", node="n"}', values: 9x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceEngineSlow
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: n}
            exp_annotations: {summary: "n is far slower than similar nodes."}
  - name: MillraceEngineSlow is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_engine_slowdown{job="millrace", instance="a", node="n"}', values: _x25 9x15}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceEngineSlow}]
  - name: MillraceKvOffloadSlowsOthers fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_kv_offload_slowed_tokens_total{job="millrace", instance="a", node="m"}', values: 0+9x40}
      - {series: 'millrace_node_kv_offload_late_tokens_total{job="millrace", instance="b", node="n"}', values: 0+9x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceKvOffloadSlowsOthers
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: m}
            exp_annotations: {summary: "KV that m streams from host memory keeps delaying other sequences."}
          - exp_labels: {job: millrace, severity: warning, node: n}
            exp_annotations: {summary: "KV that n streams from host memory keeps delaying other sequences."}
  - name: MillraceKvOffloadSlowsOthers is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_kv_offload_slowed_tokens_total{job="millrace", instance="a", node="n"}', values: 0x25 9x15}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceKvOffloadSlowsOthers}]
  - name: MillraceNodeCannotSendKv fires
    interval: 1m
    input_series:
      - {series: 'millrace_node_unreached_receivers{job="millrace", instance="a", node="n"}', values: 2x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceNodeCannotSendKv
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning, node: n}
            exp_annotations: {summary: "n cannot send KV to other nodes."}
  - name: MillraceNodeCannotSendKv is silent
    interval: 1m
    input_series:
      - {series: 'millrace_node_unreached_receivers{job="millrace", instance="a", node="n"}', values: _x10 2 _x29}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceNodeCannotSendKv}]
  - name: MillraceSloUnmeetable fires
    interval: 1m
    input_series:
      - {series: 'millrace_model_slo_unmeetable{job="millrace", instance="a", model="m", setting="slo.tpot_ms"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceSloUnmeetable
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical, model: m, setting: slo.tpot_ms}
            exp_annotations: {summary: "No node of m can meet slo.tpot_ms, even when idle."}
  - name: MillraceSloUnmeetable is silent
    interval: 1m
    input_series:
      - {series: 'millrace_model_slo_unmeetable{job="millrace", instance="a", model="m", setting="slo.tpot_ms"}', values: _x27 1x13}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceSloUnmeetable}]
  - name: MillraceResponseStoreDown fires
    interval: 1m
    input_series:
      - {series: 'millrace_responses_store_up{job="millrace", instance="a"}', values: 0x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceResponseStoreDown
        exp_alerts:
          - exp_labels: {job: millrace, severity: critical}
            exp_annotations: {summary: "The response store is full, hangs or fails."}
  - name: MillraceResponseStoreDown is silent
    interval: 1m
    input_series:
      - {series: 'millrace_responses_store_up{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceResponseStoreDown}]
  - name: MillraceResponseQuotaReached fires
    interval: 1m
    input_series:
      - {series: 'millrace_responses_tenants_at_quota{job="millrace", instance="a"}', values: 1x40}
    alert_rule_test:
      - eval_time: 29m
        alertname: MillraceResponseQuotaReached
        exp_alerts:
          - exp_labels: {job: millrace, severity: warning}
            exp_annotations: {summary: "A tenant's responses are not stored because of its quota."}
  - name: MillraceResponseQuotaReached is silent
    interval: 1m
    input_series:
      - {series: 'millrace_responses_tenants_at_quota{job="millrace", instance="a"}', values: 0x40}
    alert_rule_test: [{eval_time: 29m, alertname: MillraceResponseQuotaReached}]
