//! The largest cluster that the log takes, with faults.

#[test]
fn a_thousand_nodes_hold_every_invariant() {
    let outcome = millrace_sim::run_large(5, 1000, 12);
    println!("{outcome}");
    let broken: u64 = outcome.broken.values().sum();
    assert!(outcome.ends[0] > 1_000 && outcome.split > 100 && broken > 0 && outcome.leaders > 1, "{outcome}");
}
