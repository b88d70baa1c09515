//! Causes of misses, the curve beside an exact LRU cache, and advice.

mod advice;
mod changes;
mod reruns;

use std::collections::BTreeMap;

use crate::route::reads::Reach;
use millrace_types::identity::{Chain, Fingerprint, TenantKey, block_names};
use millrace_types::ids::{BlockHash, Epoch, NodeId};
use millrace_types::message::{Evict, LoadEnd, LoadSource, LossReason, LossReport, LostBlocks, ShortLoad};
use millrace_types::sampling::{Sampling, mix};

use super::summary::TierState;
use super::*;
use crate::types::{Outline, RequestSpec};

const BLOCK: u16 = 16;
const HERE: NodeId = NodeId(1);
const THERE: NodeId = NodeId(2);
/// The time between two requests.
const GAP_MS: u64 = 10_000;

/// A chat whose template adds 5 tokens. Its nodes are as [`Chat::holding`] has them.
#[derive(Clone, Default)]
struct Chat {
    tenant: u8,
    salt: &'static str,
    fingerprint: Fingerprint,
    /// The tokens of the system prompt, and of each message.
    system: Vec<u32>,
    messages: Vec<Vec<u32>>,
    /// Blocks that the KV index has on the two nodes.
    held: [u32; 2],
    change_there: Option<fn(&mut Holding)>,
    plan: Option<Reach>,
    short_loads: Vec<ShortLoad>,
    found: Found,
}

/// Tokens that no other `number` has.
fn text(number: u32, tokens: u32) -> Vec<u32> {
    (0..tokens).map(|at| (mix(u64::from(number) << 32 | u64::from(at)) % 50_000) as u32).collect()
}

impl Chat {
    /// The system prompt and each message have 160 tokens.
    fn of(messages: &[u32]) -> Self {
        let messages = messages.iter().map(|number| text(*number, 160)).collect();
        Self { system: text(0, 160), messages, found: Found { node: Some(HERE), ..Found::default() }, ..Self::default() }
    }

    fn hitting(self, cached_tokens: u32) -> Self {
        let held = [self.held[0].max(cached_tokens / u32::from(BLOCK)), self.held[1]];
        Self { found: Found { cached_tokens, ..self.found }, held, ..self }
    }

    fn on(self, node: NodeId) -> Self {
        Self { found: Found { node: Some(node), ..self.found }, ..self }
    }

    fn holding(&self, node: NodeId, blocks: u32) -> Holding {
        let mut holding = Holding {
            node,
            epoch: Epoch(1),
            blocks,
            is_lost: false,
            avoided_for: None,
            disk: TierState::HasRoom,
            shared: TierState::Absent,
            has_dropped_shared: false,
        };
        if let Some(change) = self.change_there.filter(|_| node == THERE) {
            change(&mut holding);
        }
        holding
    }

    fn read(&self) -> (RequestSpec, Summary, Survey) {
        let tokens = [self.system.clone(), self.messages.concat(), vec![9999; 5]].concat();
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: Vec::new(), ignore_eos: true };
        let key = TenantKey([self.tenant; 32]);
        let hash = |tokens: &Vec<u32>| tokens.iter().fold(0, |hash, token| mix(hash ^ u64::from(*token)));
        let outline =
            Outline { system: hash(&self.system), messages: self.messages.iter().map(hash).collect(), ..Outline::default() };
        let mut spec = RequestSpec::new("t".into(), tokens, sampling);
        spec.tenant_key = Some(key);
        spec.cache_salt = self.salt.into();
        spec.outline = Some(outline.into());
        let mut names = block_names(&Chain::new(key, &self.fingerprint, &spec.cache_salt), &spec.tokens, BLOCK.into());
        names.truncate(spec.tokens.len() / usize::from(BLOCK));
        let holdings = [HERE, THERE].into_iter().zip(self.held).map(|(node, blocks)| self.holding(node, blocks));
        let survey = Survey { names, holdings: holdings.collect(), plan: self.plan, fingerprint: self.fingerprint };
        let summary = Summary::of(&spec, "m", BLOCK, &survey).unwrap();
        (spec, summary, survey)
    }

    fn blocks(&self) -> Vec<BlockHash> {
        self.read().2.names
    }

    fn run(&self, history: &mut History) -> Explanation {
        self.run_beside(history, |_| {})
    }

    /// `meanwhile` happens between its placement and its first token.
    fn run_beside(&self, history: &mut History, meanwhile: impl FnOnce(&mut History)) -> Explanation {
        let (spec, mut summary, survey) = self.read();
        let start = history.start((history.clock + 1) * GAP_MS, &summary);
        summary.find_anchors(&spec, start);
        meanwhile(history);
        let explanation = history.explain(&summary, &survey, Found { start, ..self.found }, &self.short_loads);
        assert_eq!(explanation.computed_tokens() + self.found.cached_tokens, summary.tokens);
        summary.place((history.clock + 1).into(), self.found.node.unwrap(), Epoch(1));
        summary.note_outcome(start.at_ms, &explanation);
        history.add(summary.into());
        explanation
    }
}

fn lose(history: &mut History, node: NodeId, reason: LossReason, blocks: &[BlockHash]) {
    lose_at(history, 77, node, reason, blocks);
}

fn lose_at(history: &mut History, at_ms: u64, node: NodeId, reason: LossReason, blocks: &[BlockHash]) {
    let mut group = LostBlocks::new(reason, true);
    for block in blocks {
        group.push(block);
    }
    let mut report = LossReport::default();
    report.groups.push(group);
    history.lost(at_ms, (node, Epoch(1)), &report);
}

/// The causes in the order of the prompt, as in `evicted 480 on 2, new 165`.
fn told(explanation: &Explanation) -> String {
    let tell = |span: &Span| {
        let node = span.reason.node.map(|node| format!(" on {}", node.0)).unwrap_or_default();
        format!("{} {}{node}", span.reason.cause.as_str(), span.tokens.len())
    };
    explanation.spans.iter().map(tell).collect::<Vec<_>>().join(", ")
}

/// What the second chat is told after the first has run and `between` has happened.
fn after(first: &Chat, between: impl FnOnce(&mut History), second: &Chat) -> String {
    let mut history = History::default();
    assert_eq!(first.run(&mut history).cause(), Cause::New);
    between(&mut history);
    told(&second.run(&mut history))
}

fn fetch(own_blocks: u32, holder_blocks: u32) -> Option<Reach> {
    Some(Reach { memory_blocks: own_blocks, peer_blocks: holder_blocks - own_blocks, holder: Some(THERE), ..Reach::default() })
}

#[test]
fn a_turn_that_another_node_has_continued_is_not_blamed_on_its_first_node() {
    // At one of these lengths or both, the first two turns end between the same two marks.
    for system_tokens in [40_000, 40_400] {
        let chat = |messages: &[u32]| Chat { system: text(0, system_tokens), ..Chat::of(messages) };
        let continued_and_evicted = |history: &mut History| {
            chat(&[1, 2]).run(history);
            lose(history, HERE, LossReason::Evicted, &chat(&[1, 2]).blocks());
        };
        let last = Chat { change_there: Some(|there| there.is_lost = true), ..chat(&[1, 2, 3]) };
        let expected = format!("evicted {} on 1, new 165", system_tokens + 320);
        assert_eq!(after(&chat(&[1]).on(THERE), continued_and_evicted, &last), expected);
    }
}

#[test]
fn a_switch_of_weights_is_not_blamed_on_the_template() {
    let mut history = History::default();
    Chat::of(&[1, 2]).run(&mut history);
    let switched = Chat { fingerprint: Fingerprint([1; 32]), ..Chat::of(&[1, 2, 3]) }.run(&mut history);
    assert_eq!(switched.change.map(|change| change.part), Some(Part::Model));
}

#[test]
fn the_list_of_causes_is_in_the_order_of_their_numbers_and_serde_uses_their_names() {
    for (number, cause) in Cause::ALL.iter().enumerate() {
        assert_eq!(*cause as usize, number);
        let name = serde::de::value::StrDeserializer::<serde::de::value::Error>::new(cause.as_str());
        assert_eq!(serde::Deserialize::deserialize(name), Ok(*cause));
    }
}

#[test]
fn the_index_and_the_plan_say_what_was_passed_over() {
    let first = Chat::of(&[1, 2, 3]).on(THERE);
    let next = Chat { held: [10, 40], ..Chat::of(&[1, 2, 3, 4]) }.hitting(160);
    let told = |second: Chat| after(&first, |_| {}, &second);
    assert_eq!(told(next.clone().hitting(640)), "new 165");
    assert_eq!(told(next.clone()), "passed_over 480 on 2, new 165");
    assert_eq!(told(Chat { plan: fetch(10, 40), ..next.clone() }), "unknown 480, new 165", "the router did choose it");
    assert_eq!(told(Chat { change_there: Some(|there| there.is_lost = true), ..next.clone() }), "node_lost 480 on 2, new 165");
    let own = Chat { held: [40, 0], ..next };
    assert_eq!(told(Chat { found: Found { has_states: true, ..own.found }, ..own.clone() }), "no_state 480, new 165");
    assert_eq!(told(Chat { found: Found { bypasses_cache: true, cached_tokens: 0, ..own.found }, ..own }), "bypassed 640, new 165");
}

#[test]
fn a_short_load_has_the_cause_that_its_node_states() {
    let first = Chat::of(&[1, 2, 3]).on(THERE);
    let next = Chat { held: [10, 40], plan: fetch(10, 40), ..Chat::of(&[1, 2, 3, 4]) }.hitting(160);
    for (end, cause) in [
        (LoadEnd::SlowStorage, "slow_storage"),
        (LoadEnd::StorageDown, "storage_down"),
        (LoadEnd::Damaged, "damaged"),
        (LoadEnd::Deleted, "deleted"),
        (LoadEnd::HolderBusy, "holder_busy"),
        (LoadEnd::HolderLost, "node_lost"),
        (LoadEnd::Stalled, "stalled"),
        (LoadEnd::TransferFailed, "transfer_failed"),
    ] {
        let end_block = if end == LoadEnd::Damaged { 40 } else { 50 };
        let second = Chat { short_loads: vec![ShortLoad::new(end, LoadSource::Peer, 10..end_block)], ..next.clone() };
        assert_eq!(after(&first, |_| {}, &second), format!("{cause} 480 on 2, new 165"));
    }
    let lacking = Chat { short_loads: vec![ShortLoad::new(LoadEnd::Evicted, LoadSource::Peer, 10..40)], ..next };
    assert_eq!(after(&first, |_| {}, &lacking), "unknown 480, new 165", "a holder only knows that it lacks them");
    let unwritten = |history: &mut History| lose(history, THERE, LossReason::Unwritten, &first.blocks());
    assert_eq!(after(&first, unwritten, &lacking), "unwritten 480 on 2, new 165");
}

#[test]
fn shared_storage_is_blamed_only_for_blocks_that_it_got() {
    let first = Chat::of(&[1, 2, 3]);
    let told = |loss: Option<LossReason>, end: LoadEnd, end_block: u32| {
        let mut next = Chat::of(&[1, 2, 3, 4]).hitting(160);
        next.short_loads = vec![ShortLoad::new(end, LoadSource::Shared, 10..end_block)];
        next.change_there = Some(|there| there.has_dropped_shared = true);
        let report = |history: &mut History| {
            if let Some(loss) = loss {
                lose(history, HERE, loss, &first.blocks());
            }
        };
        after(&first, report, &next)
    };
    let written = Some(LossReason::OnSharedStorage);
    let unwritten = Some(LossReason::Unwritten);
    // A probe without an answer ends with the prompt, at block 50.
    assert_eq!(told(written, LoadEnd::Stalled, 50), "stalled 480 on 1, new 165");
    assert_eq!(told(None, LoadEnd::Stalled, 50), "unknown 480, new 165");
    assert_eq!(told(unwritten, LoadEnd::Stalled, 50), "unknown 480, new 165");
    assert_eq!(told(unwritten, LoadEnd::Stalled, 30), "stalled 320 on 1, unwritten 160 on 1, new 165");
    assert_eq!(told(unwritten, LoadEnd::StorageDown, 50), "storage_down 480 on 1, new 165");
    assert_eq!(told(written, LoadEnd::Damaged, 40), "damaged 480 on 1, new 165");
    assert_eq!(told(unwritten, LoadEnd::Damaged, 40), "unwritten 480 on 1, new 165");
    assert_eq!(told(None, LoadEnd::Damaged, 40), "unknown 480, new 165");
}

#[test]
fn a_holder_is_blamed_only_for_blocks_that_it_had() {
    let first = Chat::of(&[1, 2, 3]).on(THERE);
    let mut next = Chat { held: [10, 30], ..Chat::of(&[1, 2, 3, 4]) }.hitting(160);
    let evict = |history: &mut History| lose_at(history, 2 * GAP_MS, THERE, LossReason::Evicted, &first.blocks()[20..]);
    assert_eq!(after(&first, evict, &next), "passed_over 160 on 2, evicted 320 on 2, new 165", "the KV index lags");
    next.plan = fetch(10, 30);
    next.short_loads = vec![ShortLoad::new(LoadEnd::HolderLost, LoadSource::Peer, 10..50)];
    assert_eq!(after(&first, |_| {}, &next), "node_lost 320 on 2, unknown 160, new 165");
}

#[test]
fn a_retried_turn_is_not_told_of_a_loss_from_before_its_first_try() {
    let chat = |messages: &[u32]| Chat { system: text(0, 100_000), ..Chat::of(messages) };
    let deleted_and_computed = |history: &mut History| {
        lose(history, HERE, LossReason::Deleted, &chat(&[1]).blocks());
        chat(&[1, 2]).on(THERE).run(history);
    };
    let retry = Chat { change_there: Some(|there| there.is_lost = true), ..chat(&[1, 3]) };
    assert_eq!(after(&chat(&[1]), deleted_and_computed, &retry), "node_lost 100160 on 2, new 165");
}

#[test]
fn a_short_load_after_a_preemption_does_not_make_new_tokens_avoidable() {
    let chat = Chat { short_loads: vec![ShortLoad::new(LoadEnd::Stalled, LoadSource::Disk, 20..30)], ..Chat::of(&[1, 2, 3]) };
    assert_eq!(told(&chat.run(&mut History::default())), "new 645");
}

#[test]
fn a_gap_is_explained_where_it_is() {
    let mut gap = ShortLoad::new(LoadEnd::Damaged, LoadSource::Disk, 5..9);
    gap.is_gap = true;
    let first = Chat::of(&[1, 2, 3]);
    let second = Chat { short_loads: vec![gap], ..Chat::of(&[1, 2, 3, 4]) }.hitting(26 * 16);
    let evict = |history: &mut History| lose(history, HERE, LossReason::Evicted, &first.blocks()[30..]);
    assert_eq!(after(&first, evict, &second), "damaged 64 on 1, evicted 160 on 1, new 165");
}

#[test]
fn a_block_that_no_node_lists_has_the_fate_of_its_keeper() {
    let first = Chat::of(&[1, 2, 3]).on(THERE);
    let next = Chat::of(&[1, 2, 3, 4]).hitting(160);
    let there = |change: fn(&mut Holding)| Chat { change_there: Some(change), ..next.clone() };
    let blocks = first.blocks();
    let lost =
        |node: NodeId, reason: LossReason| move |history: &mut History| lose(history, node, reason, &Chat::of(&[1, 2, 3]).blocks());
    assert_eq!(after(&first, lost(THERE, LossReason::Evicted), &next), "evicted 480 on 2, new 165");
    assert_eq!(after(&first, lost(HERE, LossReason::Evicted), &next), "unknown 480, new 165", "only a copy was evicted");
    assert_eq!(after(&first, lost(HERE, LossReason::Evicted), &there(|there| there.is_lost = true)), "node_lost 480 on 2, new 165");
    assert_eq!(after(&first, |_| {}, &there(|there| there.disk = TierState::Down)), "storage_down 480 on 2, new 165");

    let restarted = there(|there| there.epoch = Epoch(2));
    assert_eq!(after(&first, |_| {}, &restarted), "node_lost 480 on 2, new 165");
    let written = LossReport { is_all_written: true, ..LossReport::default() };
    assert_eq!(after(&first, |history| history.lost(1, (THERE, Epoch(1)), &written), &restarted), "unknown 480, new 165");

    let to_shared = lost(THERE, LossReason::OnSharedStorage);
    assert_eq!(after(&first, to_shared, &there(|there| there.shared = TierState::HasRoom)), "unknown 480, new 165");
    assert_eq!(after(&first, to_shared, &there(|there| there.shared = TierState::Full)), "evicted 480, new 165");
    for what in [Evict::All, Evict::Owner(TenantKey([0; 32]).owner()), Evict::Prompt(blocks)] {
        let delete = |history: &mut History| {
            to_shared(history);
            history.deleted(99, &what);
        };
        assert!(after(&first, delete, &next).starts_with("deleted 480"), "{what:?}");
    }
}

#[test]
fn a_prompt_that_ends_meanwhile_was_in_flight() {
    let mut history = History::default();
    let beside = |history: &mut History| assert_eq!(told(&Chat::of(&[1]).on(THERE).run(history)), "new 325");
    assert_eq!(told(&Chat::of(&[2]).run_beside(&mut history, beside)), "in_flight 160, new 165");
}

#[test]
fn a_long_history_is_known_to_its_last_block_and_a_branch_to_its_last_sample() {
    let first = Chat { system: text(0, 100_100), ..Chat::of(&[1]) };
    let evict = |history: &mut History| lose(history, HERE, LossReason::Evicted, &first.blocks());
    let next = Chat { system: first.system.clone(), ..Chat::of(&[1, 2]) };
    assert_eq!(after(&first, evict, &next), "evicted 100256 on 1, new 169");
    let branch = Chat { system: text(0, 60_000), ..Chat::of(&[7, 8, 9, 10]) };
    assert_eq!(after(&first, evict, &branch), "evicted 59904 on 1, unknown 496, new 245");
}

#[test]
fn a_copy_explains_as_its_original_and_a_lost_history_does_not_say_new() {
    let mut history = History::default();
    let chats = Vec::from_iter((1..400).map(|number| Chat::of(&[number])));
    for chat in &chats {
        chat.run(&mut history);
    }
    lose(&mut history, HERE, LossReason::Evicted, &chats[0].blocks()[10..]);
    let mut copy = History::default();
    let mut pages = 0;
    let mut cursor = Some(0);
    while let Some(page) = cursor.map(|cursor| history.page(cursor)) {
        cursor = page.next_cursor();
        copy.add_page(page);
        pages += 1;
    }
    assert!(pages > 1);
    let next = Chat::of(&[1, 1000]).hitting(160);
    assert_eq!(told(&next.run(&mut History::after_restart(0))), "unknown 320, new 5");
    let mut restarted = History::after_restart(0);
    restarted.replace_with(copy);
    assert_eq!(told(&next.run(&mut restarted)), "evicted 160 on 1, new 165");
    next.run(&mut history);
    let shares = |history: &History| [1e3, 1e6].map(|tokens| history.curve("m").unwrap().since(0).held_share(tokens));
    assert_eq!(shares(&restarted), shares(&history));
}

#[test]
fn no_tenant_learns_of_another() {
    let mut history = History::default();
    let chat = Chat::of(&[1, 2, 3]);
    chat.run(&mut history);
    lose(&mut history, HERE, LossReason::Evicted, &chat.blocks()[10..]);
    let other = Chat { tenant: 1, ..chat.clone() };
    let (_, summary, survey) = other.read();
    assert_eq!(history.diagnose(&summary, &survey, 0, 1), Diagnosis::NotFound);
    assert_eq!(told(&other.run(&mut history)), "new 645");
    let (_, summary, survey) = chat.read();
    assert_eq!([640, 160].map(|cached| history.diagnose(&summary, &survey, cached, 1)), [Diagnosis::Hit, Diagnosis::Unchanged]);
    let reason = chat.clone().hitting(160).run(&mut history).spans[0].reason;
    assert_eq!((reason.cause, reason.at_ms, reason.place), (Cause::Evicted, Some(77), Some(Place::Disk)));
    history.retain_tenants(|_| false);
    assert_eq!(told(&chat.run(&mut history)), "new 645");
}

/// The prompts of 24 sessions, of which some are busier than others.
fn sessions() -> Vec<Chat> {
    let mut sessions = vec![Vec::new(); 24];
    let turn = |turn: u64| {
        let session = &mut sessions[(mix(turn) % 24).min(mix(!turn) % 24) as usize];
        session.truncate(if mix(turn << 20).is_multiple_of(25) { 0 } else { usize::MAX });
        session.push(turn as u32 + 1);
        Chat::of(session)
    };
    (0..500).map(turn).collect()
}

/// Runs the chats on one node with an exact LRU cache of so many blocks.
fn run_in_lru(chats: &[Chat], capacity_blocks: usize) -> (History, Tally) {
    let mut history = History::default();
    let mut tally = Tally::default();
    let mut used = BTreeMap::new();
    let mut by_age = BTreeMap::new();
    let mut clock = 0;
    for chat in chats {
        let blocks = chat.blocks();
        let hits = blocks.iter().take_while(|block| used.contains_key(*block)).count();
        let explanation = chat.clone().hitting(16 * hits as u32).run(&mut history);
        tally += &Tally::of(chat.read().1.tokens, &explanation, &[], None);
        for block in blocks.iter().rev() {
            clock += 1;
            used.insert(*block, clock).map(|old| by_age.remove(&old));
            by_age.insert(clock, *block);
        }
        let evicted = Vec::from_iter((capacity_blocks..used.len()).map(|_| by_age.pop_first().unwrap().1));
        for block in &evicted {
            used.remove(block);
        }
        lose(&mut history, HERE, LossReason::Evicted, &evicted);
    }
    (history, tally)
}

fn hit_rate(tally: &Tally) -> f64 {
    tally.hit_tokens().map(|(_, tokens)| tokens).sum::<u64>() as f64 / tally.prompt_tokens as f64
}

#[test]
fn the_curve_is_that_of_an_lru_cache_of_all_blocks() {
    let chats = sessions();
    let reuses = run_in_lru(&chats, 1000).0.curve("m").unwrap().since(0);
    for capacity in [500, 1000, 2000, 4000] {
        let exact = hit_rate(&run_in_lru(&chats, capacity).1);
        let predicted = reuses.held_share(16.0 * capacity as f64);
        assert!((exact - predicted).abs() < 0.02, "{capacity} blocks: {predicted} for {exact}");
    }
}
