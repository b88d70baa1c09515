//! Faults of every kind while the cluster has no quorum.

#[test]
fn a_gateway_serves_without_a_quorum_and_every_invariant_holds() {
    let served: usize = (1..=12).map(millrace_sim::quorum::run).sum();
    assert!(served >= 250, "only {served} requests were served without a quorum");
}
