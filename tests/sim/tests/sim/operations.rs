//! An operator's routine work. Six seeds cover the variants of each scenario.

use millrace_sim::operations;

#[test]
fn a_rollout_keeps_half_of_the_pool_serving() {
    (1..=6).for_each(operations::rollout);
}

#[test]
fn a_pending_pod_leaves_the_old_weights_serving() {
    (1..=6).for_each(operations::rollout_without_a_gpu);
}

#[test]
fn a_rollout_ends_although_the_old_pod_stops_first() {
    (1..=6).for_each(operations::rollout_without_a_spare);
}

#[test]
fn wrong_weights_stop_a_rollout_and_hold_no_request() {
    (1..=6).for_each(operations::wrong_weights);
}

#[test]
fn a_restart_or_a_lost_node_moves_no_request_to_a_trial() {
    (1..=6).for_each(operations::restart_beside_a_trial);
}

#[test]
fn a_switch_outlasts_a_power_loss() {
    (1..=6).for_each(operations::switch_and_power_loss);
}

#[test]
fn slow_syncs_cause_no_election() {
    (1..=6).for_each(operations::slow_syncs);
}

#[test]
fn a_slow_quorum_serves_as_stale() {
    (1..=6).for_each(operations::slow_quorum);
}

#[test]
fn a_coordinator_whose_disk_hangs_gives_way() {
    (1..=6).for_each(operations::hung_disk);
}

#[test]
fn a_starved_leader_stays_and_a_dead_one_is_replaced() {
    (1..=6).for_each(operations::starved_leader);
}

#[test]
fn a_learner_serves_without_a_quorum() {
    (1..=6).for_each(operations::learner_without_a_quorum);
}

#[test]
fn sessions_end_under_stalls() {
    (1..=6).for_each(operations::stalls);
}

#[test]
fn a_drain_changes_no_weights() {
    (1..=6).for_each(operations::drain);
}

#[test]
fn a_fast_pool_waits_for_a_slow_one() {
    (1..=6).for_each(operations::pools_at_unlike_speeds);
}

#[test]
fn a_pool_without_a_gpu_leaves_no_role_empty() {
    (1..=6).for_each(operations::pool_without_a_gpu);
}

#[test]
fn a_replayed_removal_deletes_no_adapter() {
    (1..=6).for_each(operations::adapter_and_replay);
}

#[test]
fn an_adapter_outlasts_the_replacement_of_every_pod() {
    (1..=6).for_each(operations::adapter_in_a_rollout);
}

#[test]
fn usage_counts_once_through_lost_answers_and_restarts() {
    (1..=6).for_each(operations::usage_and_restarts);
}

#[test]
fn a_job_gives_each_line_one_result_through_kills_stalls_and_a_full_store() {
    let taken_over = (1..=400).filter(|seed| millrace_sim::jobs::run(*seed) > 1).count();
    assert!(taken_over > 100, "only {taken_over} jobs have changed their gateway");
}
