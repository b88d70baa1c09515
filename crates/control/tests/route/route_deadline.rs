//! Which nodes decode and where each phase goes, for nodes whose step takes 10 ms, 0.1 ms for each sequence and 0.05 ms for each token.

use millrace_control::route::deadline::{Goal, Outlook};
use millrace_control::route::split::{Split, Splitter};
use millrace_control::route::{Ask, Candidate, CostModel, NodeView, Query};
use millrace_types::ids::{Epoch, NodeId, Time};
use millrace_types::message::{Load, Role, RoleReport, StepTimes, Work};

pub const BLOCK_BYTES: u64 = 1 << 20;

/// `p` and `d` are prefill and decode nodes, and capitals are pinned. The last has all the sequences.
pub fn nodes(roles: &str, sequences: u32, link_bytes_per_s: u64) -> Vec<Candidate> {
    let node = |(at, letter): (u32, char)| {
        let role = if letter.eq_ignore_ascii_case(&'p') { Role::Prefill } else { Role::Decode };
        let load = Load { total_blocks: 10_000, free_blocks: 10_000, send_bytes_per_s: link_bytes_per_s, ..Load::default() };
        let (node, epoch, usable, prefix_blocks) = (NodeId(at), Epoch(1), true, 0);
        let view = NodeView { node, role, usable, epoch, load, prefix_blocks };
        let (mut node, mut report, mut work) = (Candidate::new(view), RoleReport::new(role, 1_000), Work::default());
        report.pinned = letter.is_uppercase();
        (work.times, work.sequences) = (StepTimes::linear(10_000, 100, 50), if at as usize == roles.len() { sequences } else { 0 });
        (node.report, node.work) = (Some(report), Some(work));
        node
    };
    (1..).zip(roles.chars()).map(node).collect()
}

fn roles(mut nodes: Vec<Candidate>, tpot_ms: Option<u64>) -> String {
    Split::assign(&mut nodes, tpot_ms.map(|ms| ms * 1000), 16, BLOCK_BYTES).expect("all nodes report");
    nodes.iter().map(|node| if node.view.role == Role::Decode { 'd' } else { 'p' }).collect()
}

fn outlook(mut nodes: Vec<Candidate>, tpot_ms: u64, (tokens, max_new): (u32, u32)) -> Outlook {
    let goal = Goal {
        period_us: Split::assign(&mut nodes, Some(tpot_ms * 1000), 16, BLOCK_BYTES).expect("all nodes report").period_us,
        ..Goal::default()
    };
    Query::new(&nodes, CostModel::default(), ask(tokens, max_new)).outlook(&goal).unwrap()
}

pub fn ask(tokens: u32, max_new: u32) -> Ask<'static> {
    let (block_tokens, block_bytes, layers) = (16, BLOCK_BYTES, 32);
    Ask { tokens, max_new, block_tokens, block_bytes, layers, seed: 1, exclude: &[], slo: None, hot: None, copying: &[] }
}

fn plan(outlook: &Outlook) -> (u32, Option<u32>) {
    (outlook.decision.prefill.0, outlook.decision.decode.map(|node| node.0))
}

/// The same nodes when each has spent so many thousandths of its time on prompts.
fn prompted(mut nodes: Vec<Candidate>, permille: u32) -> Vec<Candidate> {
    nodes.iter_mut().filter_map(|node| node.report.as_mut()).for_each(|report| report.prefill_permille = permille);
    nodes
}

#[test]
fn the_count_of_decoding_nodes_balances_the_phases() {
    assert_eq!(roles(prompted(nodes("pppd", 10, 0), 850), Some(15)), "pppd");
    assert_eq!(roles(prompted(nodes("dddd", 10, 0), 850), Some(15)), "dppp", "the certificates only give the order");
    assert_eq!(roles(prompted(nodes("pppd", 70, 0), 850), Some(15)), "dppd", "a node holds 47 sequences in time");
    assert_eq!(roles(prompted(nodes("pppd", 70, 0), 10), Some(15)), "dddd", "idle nodes share the sequences");
    assert_eq!(roles(prompted(nodes("pppd", 10, 0), 850), Some(500)), "dddd");
}

/// The count after `seconds` of a load, placed ten times a second.
fn count_after(splitter: &mut Splitter, seconds: std::ops::Range<u64>, load: &[Candidate]) -> usize {
    let count = |tenth| {
        let mut nodes = load.to_vec();
        splitter.assign(Time(tenth * 100_000), &mut nodes, Some(15_000), [16, BLOCK_BYTES]).expect("all nodes report");
        nodes.iter().filter(|node| node.view.role == Role::Decode).count()
    };
    (seconds.start * 10..seconds.end * 10).map(count).collect::<Vec<_>>().pop().unwrap()
}

#[test]
fn the_count_is_steady_and_gateways_come_to_agree() {
    let (few, many) = (prompted(nodes("pppd", 10, 0), 850), prompted(nodes("pppd", 70, 0), 850));
    let (mut first, mut second) = (Splitter::default(), Splitter::default());
    assert_eq!(
        [count_after(&mut first, 0..20, &few), count_after(&mut first, 20..21, &many)],
        [1, 1],
        "a brief rise changes nothing"
    );
    assert_eq!([count_after(&mut first, 21..30, &many), count_after(&mut first, 30..32, &few)], [2, 2]);
    assert_eq!(count_after(&mut second, 31..32, &prompted(nodes("pppd", 70, 0), 10)), 4);
    assert_eq!([&mut first, &mut second].map(|splitter| count_after(splitter, 32..60, &few)), [1, 1]);
}

#[test]
fn refused_requests_count_as_load() {
    let count = |refused: u32| {
        let mut splitter = Splitter::default();
        (0..100).for_each(|_| (splitter.offer(1_000), splitter.admit(1_000)).1);
        (0..refused).for_each(|_| splitter.offer(1));
        count_after(&mut splitter, 0..1, &prompted(nodes("pppd", 35, 0), 850))
    };
    assert_eq!([0, 50].map(count), [1, 2]);
}

#[test]
fn a_prefill_node_keeps_short_answers() {
    let placed = |answer_tokens| {
        let (mut nodes, mut goal) = (prompted(nodes("pd", 10, 10_000_000_000), 850), Goal::default());
        goal.period_us = Split::assign(&mut nodes, Some(15_000), 16, BLOCK_BYTES).expect("all nodes report").period_us;
        goal.answer_tokens = Some(answer_tokens);
        plan(&Query::new(&nodes, CostModel::default(), ask(2_000, 32_000)).outlook(&goal).unwrap())
    };
    assert_eq!([16, 300].map(placed), [(1, None), (1, Some(2))]);
}

#[test]
fn an_slo_that_never_binds_changes_no_plan() {
    for (sequences, cached_blocks, tokens) in [(0, 0, 100), (30, 0, 4_000), (30, 240, 4_000), (200, 100, 8_000)] {
        let (mut nodes, mut loose) = (nodes("pdd", sequences, 10_000_000_000), Goal::default());
        nodes[2].view.prefix_blocks = cached_blocks;
        (loose.period_us, loose.left_us) = (Some(60_000_000), Some(600_000_000));
        let query = Query::new(&nodes, CostModel::default(), ask(tokens, 500));
        assert_eq!(plan(&query.outlook(&loose).unwrap()), plan(&query.outlook(&Goal::default()).unwrap()));
    }
}

#[test]
fn slow_links_need_more_nodes_to_receive() {
    // The KV of a token takes 65 us at 1 GB/s, and computing it 55 us.
    assert_eq!(roles(prompted(nodes("pppd", 10, 1_000_000_000), 850), Some(15)), "ddpd");
}

#[test]
fn pins_bound_the_nodes_that_decode() {
    assert_eq!(roles(nodes("PPpd", 500, 0), Some(15)), "ppdd");
    assert_eq!(roles(prompted(nodes("pDDD", 1, 0), 850), Some(15)), "pddd");
}

#[test]
fn without_an_slo_the_certificates_hold_until_the_load_outgrows_them() {
    assert_eq!(roles(nodes("ppdd", 4, 0), None), "ppdd");
    assert_eq!(roles(nodes("pppd", 900, 0), None), "dddd");
}

#[test]
fn a_node_that_has_not_reported_its_work_keeps_the_roles_as_certified() {
    let mut nodes = nodes("pppd", 900, 0);
    nodes[0].work = None;
    assert!(Split::assign(&mut nodes, Some(15_000), 16, BLOCK_BYTES).is_none() && nodes[1].view.role == Role::Prefill);
}

#[test]
fn a_short_answer_stays_where_its_transfer_would_miss_the_tpot() {
    let slow_link = || nodes("PD", 20, 800_000_000);
    assert_eq!(plan(&outlook(slow_link(), 15, (4_000, 1_000))), (1, Some(2)));
    assert_eq!(plan(&outlook(slow_link(), 15, (4_000, 16))), (2, None));
}

#[test]
fn a_sequence_that_fits_no_decoding_node_takes_the_next_unless_that_is_pinned() {
    let full = |roles| {
        let mut nodes = prompted(nodes(roles, 1, 0), 850);
        nodes[1].work.iter_mut().for_each(|work| work.used_blocks = 9_990);
        outlook(nodes, 15, (4_000, 100))
    };
    assert_eq!((plan(&full("pd")), full("pd").obstacle.is_none(), full("Pd").obstacle.is_none()), ((1, None), true, false));
}

#[test]
fn a_prompt_waits_for_the_backlog_that_is_left() {
    let behind = |age_us| {
        let mut nodes = nodes("d", 0, 0);
        nodes[0].work_age_us = age_us;
        nodes[0].work.iter_mut().for_each(|work| (work.backlog_us, work.late_backlog_us) = (400_000, 9_000_000));
        outlook(nodes, 50, (2_048, 10))
    };
    assert!(behind(150_000).decision.cost.ttft_us.abs_diff(250_000 + 112_400) < 10);
    assert_eq!(behind(400_000).safe_ttft_us(), behind(0).alone_us, "an idle node needs no margin");
}

/// Nodes whose first has not timed a step, and has been sent `tokens`.
fn with_untimed_node(roles: &str, tokens: u64) -> Vec<Candidate> {
    let mut nodes = nodes(roles, 0, 0);
    (nodes[0].work, nodes[0].view.load.queued_tokens) = (Some(Work::default()), tokens);
    nodes
}

#[test]
fn a_new_node_is_not_free_while_its_first_step_runs() {
    let behind = outlook(with_untimed_node("dd", 8_192), 50, (2_048, 10)).decision;
    let other = behind.alternatives.iter().find(|plan| plan.prefill == NodeId(1)).unwrap();
    assert_eq!((behind.prefill, other.cost.queue_us / 1_000), (NodeId(2), 449));
}

#[test]
fn a_burst_spreads_over_a_cluster_that_has_timed_nothing() {
    let prefill_node = |queued| {
        let mut nodes = with_untimed_node("pd", queued);
        nodes[1].work = Some(Work::default());
        assert!(Split::assign(&mut nodes, None, 16, BLOCK_BYTES).is_none());
        Query::new(&nodes, CostModel::default(), ask(2_048, 10)).place().unwrap().prefill
    };
    assert_eq!([0, 8_192].map(prefill_node), [NodeId(1), NodeId(2)]);
}
