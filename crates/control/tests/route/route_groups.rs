//! Data-parallel groups and shared storage in the placer, with the nodes of `route_deadline`.

use millrace_control::route::deadline::Goal;
use millrace_control::route::reads::{self, TierView};
use millrace_control::route::split::Splitter;
use millrace_control::route::{Candidate, CostModel, Query, groups};
use millrace_types::ids::Time;
use millrace_types::message::{CacheLoad, Role, StoreLoad, TierLoad};

use crate::route_deadline::{BLOCK_BYTES, ask, nodes};

const FAST_LINK: u64 = 50_000_000_000;

/// Each word of several letters is a group. Every decode rank has so many sequences.
fn cluster(words: &str, sequences: u32) -> Vec<Candidate> {
    let mut all = nodes(&words.replace(' ', ""), 0, FAST_LINK);
    let groups = (0..).zip(words.split(' ')).flat_map(|(group, word)| vec![(word.len() > 1).then_some(group); word.len()]);
    for (node, group) in all.iter_mut().zip(groups) {
        node.group = group;
        if node.view.role == Role::Decode {
            set_sequences(node, sequences);
        }
    }
    all
}

fn set_sequences(node: &mut Candidate, sequences: u32) {
    node.view.load.running = sequences;
    node.work.as_mut().unwrap().sequences = sequences;
}

/// The roles after many requests with so many new tokens and answers of 100.
fn assign(nodes: &mut [Candidate], prompt_tokens: u32, tpot_slo_us: Option<u64>) -> String {
    let mut splitter = Splitter::default();
    for _ in 0..100 {
        splitter.note_prompt(0..prompt_tokens);
        splitter.note_answer(100);
    }
    splitter.assign(Time(0), nodes, tpot_slo_us, [16, BLOCK_BYTES]).unwrap();
    groups::link(nodes);
    nodes.iter().map(|node| if node.view.role == Role::Decode { 'd' } else { 'p' }).collect()
}

/// The numbers, from 1, of the nodes that compute and decode a prompt of 500 blocks and 400 more tokens.
fn place(nodes: &[Candidate]) -> (u32, u32) {
    let decision = Query::new(nodes, CostModel::default(), ask(8_400, 200)).place().unwrap();
    (decision.prefill.0, decision.decode.unwrap_or(decision.prefill).0)
}

#[test]
fn groups_take_roles_as_wholes_by_throughput() {
    for slo in [None, Some(50_000)] {
        let roles = |words, sequences, prompt_tokens| assign(&mut cluster(words, sequences), prompt_tokens, slo);
        assert_eq!(roles("pppp dddd dddd", 20, 400), "ppppdddddddd");
        assert_eq!(roles("dddd dddd dddd", 14, 400), "ddddddddpppp", "the certificates only give the order");
        assert_eq!(roles("pppp dddd dddd", 20, 2_000), "ppppddddpppp", "long prompts");
        assert_eq!(roles("pppp DDDD DDDD", 20, 1_000), "ppppdddddddd", "pins hold");
        assert_eq!(roles("pppp dddd dddd", 200, 2), "dddddddddddd", "hardly any prompts");
        assert_eq!(roles("p p dddddddd", 10, 400), "ppdddddddd", "plain nodes beside a group");
        assert_eq!(roles("dddd", 20, 2_000), "dddd");
    }
}

#[test]
fn ranks_that_joined_in_turns_stay_with_their_group() {
    let mut nodes = cluster("dddd dddd", 10);
    for (at, node) in (0..).zip(&mut nodes) {
        node.group = Some(at % 2);
    }
    assert_eq!(assign(&mut nodes, 800, None), "dpdpdpdp");
}

#[test]
fn all_groups_decode_if_the_links_cannot_carry_the_kv() {
    let mut nodes = cluster("pppp dddd", 20);
    for node in &mut nodes {
        node.view.load.send_bytes_per_s = 10_000_000;
    }
    assert_eq!(assign(&mut nodes, 400, None), "dddddddd");
}

#[test]
fn a_group_keeps_decoding_while_the_sessions_need_its_cache() {
    let mut nodes = cluster("pppp dddd dddd", 20);
    for node in &mut nodes {
        let cache = node.cache.insert(CacheLoad::default());
        cache.capacity_blocks = 10_000;
        cache.working_set_blocks = if node.view.role == Role::Decode { 8_000 } else { 0 };
    }
    assert!(assign(&mut nodes, 2_000, None).ends_with("dddddddd"));
}

#[test]
fn a_prompt_waits_for_a_prefill_rank_rather_than_stall_a_whole_group() {
    let prefill_node = |(backlog_us, waiting)| {
        let mut nodes = cluster("PP DDDDDDDD", 20);
        nodes[0].view.prefix_blocks = 500;
        nodes[5].view.prefix_blocks = 500;
        nodes[9].view.load.waiting = waiting;
        for node in &mut nodes[..2] {
            node.work.as_mut().unwrap().backlog_us = backlog_us;
        }
        assign(&mut nodes, 400, None);
        place(&nodes).0
    };
    assert_eq!([(400_000, 0), (3_000_000, 0), (3_000_000, 1)].map(prefill_node), [1, 6, 1]);
}

#[test]
fn a_turn_returns_to_its_ranks_until_its_decode_rank_slows_the_group() {
    let plan = |own_sequences| {
        let mut nodes = cluster("pp dddd", 20);
        nodes[1].view.prefix_blocks = 500;
        nodes[3].view.prefix_blocks = 500;
        set_sequences(&mut nodes[3], own_sequences);
        set_sequences(&mut nodes[4], 14);
        assign(&mut nodes, 400, None);
        place(&nodes)
    };
    assert_eq!([24, 35].map(plan), [(2, 4), (2, 5)]);
}

#[test]
fn a_stored_history_goes_to_the_nodes_with_the_shortest_read_queues() {
    for (prefill, decode) in [(1, 5), (2, 3)] {
        let mut nodes = cluster("pp dddd", 100);
        for node in &mut nodes {
            let mut load = TierLoad { forwards: true, ..TierLoad::default() };
            let store = load.shared.insert(StoreLoad::default());
            store.up = true;
            store.read_bytes_per_s = 1_000_000_000;
            store.queued_read_bytes = if [prefill, decode].contains(&node.view.node.0) { 0 } else { 400_000_000 };
            node.tiers = Some(TierView::new(node.view.node, 0, true, load));
        }
        groups::link(&mut nodes);
        let ask = ask(8_400, 200);
        reads::plan(&mut nodes, &CostModel::default(), &ask);
        for node in &mut nodes {
            node.reach = Some(node.reach.unwrap().with_shared(&node.tiers.as_ref().unwrap().load, &ask, 500));
        }
        assert_eq!(place(&nodes), (prefill, decode));
    }
}

#[test]
fn gateways_give_groups_the_same_roles_whatever_requests_they_had_themselves() {
    let mut nodes = cluster("pppp dddd dddd", 20);
    for node in &mut nodes {
        let traffic = node.traffic.insert(Default::default());
        traffic.prompts = 10;
        traffic.computed_tokens = 10 * 2_000;
        traffic.pairs = 10 * 2_000 * 1_000;
        traffic.answers = 10;
        traffic.answer_tokens = 10 * 100;
        traffic.answers_total = 10;
    }
    assert_eq!([2, 400, 2_000].map(|own_tokens| assign(&mut nodes.clone(), own_tokens, None)), ["ppppddddpppp"; 3]);

    Splitter::default().assign(Time(0), &mut nodes, None, [16, BLOCK_BYTES]).unwrap();
    assert_eq!(nodes[11].view.role, Role::Prefill, "a gateway that has just started");
}

#[test]
fn a_turn_waits_for_its_busy_holder_if_a_copy_would_evict_an_admitted_history() {
    let stays = |working_set_blocks| {
        let mut nodes = cluster("d d", 2);
        nodes[0].view.prefix_blocks = 500;
        nodes[0].work.as_mut().unwrap().backlog_us = 20_000_000;
        let cache = nodes[1].cache.insert(CacheLoad::default());
        cache.capacity_blocks = 2_000;
        cache.memory_blocks = 2_000;
        cache.working_set_blocks = working_set_blocks;

        let goal = Goal { is_session: true, ..Goal::default() };
        let decision = Query::new(&nodes, CostModel::default(), ask(8_400, 200)).outlook(&goal).unwrap().decision;
        decision.prefill.0 == 1 && decision.decode.is_none()
    };
    assert_eq!([1_400, 1_600].map(stays), [false, true]);
}
