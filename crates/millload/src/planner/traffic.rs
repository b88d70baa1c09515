//! The KV that a simulated run moved over links and from storage, and what that took of the nodes.

use std::fmt::Write;

use millload::report::text::percent;
use millrace_simulator::{NodeStats, Simulator};

/// The CPU time of KV transfer at either end: half of what `make bench ARGS="--only veth"` measures for both.
const CPU_S_PER_GB: f64 = 0.7;

/// Lines for a report. Cores and shares are means over the whole run.
pub fn text(simulator: &Simulator) -> String {
    let nodes = simulator.node_stats();
    let run_us = simulator.now_us().max(1) as f64;
    let gb = |bytes: fn(&NodeStats) -> u64| nodes.iter().map(bytes).sum::<u64>() as f64 / 1e9;
    let most = |count: fn(&NodeStats) -> u64| nodes.iter().map(count).max().unwrap_or(0) as f64;
    let cores = |gb: f64| gb * CPU_S_PER_GB * 1e6 / run_us;
    let mut out = String::new();
    let sent_gb = gb(|node| node.sent_bytes);
    if sent_gb > 0.0 {
        let all = cores(2.0 * sent_gb);
        let busiest = cores(most(|node| node.sent_bytes + node.received_bytes) / 1e9);
        let busy = percent(most(|node| node.send_us.max(node.receive_us)) / run_us);
        let _ = writeln!(out, "simulated KV sent: {sent_gb:.1} GB; the busiest link is {busy} busy");
        let _ = writeln!(out, "simulated cores for KV transfer: {all:.2} in all, {busiest:.2} on the busiest node");
    }
    let read_gb = gb(|node| node.read_bytes);
    if read_gb > 0.0 {
        let busy = percent(most(|node| node.read_us) / run_us);
        let _ = writeln!(out, "simulated reads from storage: {read_gb:.1} GB; the busiest node reads {busy} of the time");
    }
    out
}
