//! How long the router takes for one decision over many nodes: with the naming of the prompt's blocks, and without.

use std::hint::black_box;
use std::time::Instant;

use millload::figures::median;
use millrace_cluster::holders::Holders;
use millrace_control::route::{Ask, Candidate, CostModel, NodeView, Query};
use millrace_types::identity::{Chain, Fingerprint, TenantKey, block_names};
use millrace_types::ids::{BlockHash, Epoch, NodeId, TokenId};
use millrace_types::message::{Load, Role};

use crate::report::Row;

/// Nodes, half of each role.
const NODES: u16 = 64;
const BLOCK_TOKENS: usize = 16;
const PROMPTS: [usize; 3] = [1_000, 16_000, 100_000];
/// Decisions of one run, of which the median counts.
const DECISIONS: usize = 31;

/// Measures placing prompts of which each node holds another share.
///
/// # Panics
/// When a prompt cannot be placed: every node has room.
#[must_use]
pub fn measure(runs: usize) -> Vec<Row> {
    let mut rows = Vec::new();
    for tokens in PROMPTS {
        let prompt: Vec<TokenId> = (0..tokens as u32).map(|i| i.wrapping_mul(7919) % 49_000).collect();
        let names = name(&prompt);
        let holders = holders(&names);
        let measured = |f: &dyn Fn()| (0..runs).map(|_| timed_us(f)).collect::<Vec<_>>();
        let with = measured(&|| decide(&holders, &name(&prompt), tokens));
        let without = measured(&|| decide(&holders, &names, tokens));
        let views = views(&holders, &names);
        let alone = measured(&|| choose(&views, tokens));
        let a_second = with.iter().map(|us| 1e6 / us).collect();
        rows.push(Row::new(format!("route decision, {NODES} nodes, {tokens} tokens, naming included, us"), with));
        rows.push(Row::new(
            format!("route decision, {NODES} nodes, {tokens} tokens, naming included, decisions/s, one thread"),
            a_second,
        ));
        rows.push(Row::new(format!("route decision, {NODES} nodes, {tokens} tokens, names at hand, us"), without));
        rows.push(Row::new(format!("route decision, {NODES} nodes, {tokens} tokens, lookup done, us"), alone));
    }
    rows
}

fn timed_us(f: &dyn Fn()) -> f64 {
    let once = || {
        let begin = Instant::now();
        f();
        begin.elapsed().as_secs_f64() * 1e6
    };
    median(&(0..DECISIONS).map(|_| once()).collect::<Vec<_>>())
}

fn name(prompt: &[TokenId]) -> Vec<BlockHash> {
    let full = prompt.len() / BLOCK_TOKENS * BLOCK_TOKENS;
    block_names(&Chain::new(TenantKey([7; 32]), &Fingerprint::default(), &[]), &prompt[..full], BLOCK_TOKENS)
}

fn holders(names: &[BlockHash]) -> Holders {
    let mut holders = Holders::default();
    for node in 1..=NODES {
        let share = names.len() * usize::from(node) / usize::from(NODES);
        holders.replace_node(NodeId(node.into()), 1, &names[..share]);
    }
    holders
}

fn decide(holders: &Holders, names: &[BlockHash], tokens: usize) {
    choose(&views(holders, names), tokens);
}

fn views(holders: &Holders, names: &[BlockHash]) -> Vec<Candidate> {
    let prefixes = holders.prefix_lengths(names);
    let view = |node: u16| NodeView {
        node: NodeId(node.into()),
        role: if node.is_multiple_of(2) { Role::Prefill } else { Role::Decode },
        usable: true,
        epoch: Epoch(node.into()),
        load: Load { running: u32::from(node % 5), queued_tokens: u64::from(node) * 100, ..Load::default() },
        prefix_blocks: prefixes.binary_search_by_key(&NodeId(node.into()), |(node, _)| *node).map_or(0, |at| prefixes[at].1),
    };
    (1..=NODES).map(view).map(Candidate::new).collect()
}

fn choose(nodes: &[Candidate], tokens: usize) {
    let ask = Ask {
        tokens: tokens as u32,
        max_new: 256,
        block_tokens: BLOCK_TOKENS as u32,
        block_bytes: 368_640,
        layers: 30,
        seed: 1,
        exclude: &[],
        slo: None,
        hot: None,
        copying: &[],
    };
    black_box(Query::new(nodes, CostModel::default(), ask).place()).expect("every node has room");
}
