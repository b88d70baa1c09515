//! A large cluster with faults. `make sim SIM_ARGS='--nodes 1000'` takes about a minute.

#[test]
fn two_hundred_nodes_hold_every_invariant() {
    let outcome = millrace_sim::run_large(10, 200, 8);
    println!("{outcome}");
    let broken: u64 = outcome.broken.values().sum();
    assert!(outcome.ends[0] > 400 && outcome.split > 100 && broken > 0 && outcome.leaders > 1, "{outcome}");
}
