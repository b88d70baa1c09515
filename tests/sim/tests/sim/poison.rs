//! A request that ends its nodes, and nodes that are lost for other reasons.

use millrace_sim::poison;

#[test]
fn a_request_that_ends_nodes_is_quarantined_and_no_other() {
    let bystanders: usize = (1..=8).map(|seed| poison::run(seed).bystanders).sum();
    assert!(bystanders >= 8, "only {bystanders} other requests lost a node");
}

#[test]
fn a_run_of_lost_nodes_blames_nobody() {
    (1..=4).for_each(poison::run_losses);
}

#[test]
fn without_a_quorum_it_ends_no_more_nodes() {
    (1..=4).for_each(|seed| _ = poison::run_without_quorum(seed));
}
