//! Causes of misses, and the curve beside an exact LRU cache.

use std::collections::BTreeMap;

use millrace_core::identity::{Chain, Fingerprint, TenantKey, block_names};
use millrace_core::ids::Epoch;
use millrace_core::sampling::{Sampling, mix};

use super::*;
use crate::types::RequestSpec;

const BLOCK: u16 = 16;
const HERE: NodeId = NodeId(1);
const THERE: NodeId = NodeId(2);

/// A chat whose system prompt and messages have 160 tokens each, and whose template adds 5.
#[derive(Clone, Default)]
struct Chat {
    tenant: u8,
    salt: &'static str,
    system: u32,
    messages: Vec<u32>,
    /// Blocks that the KV index has on the two nodes.
    held: [u32; 2],
    found: Found,
}

impl Chat {
    fn of(messages: &[u32]) -> Self {
        Self { messages: messages.into(), found: Found { node: Some(HERE), ..Found::default() }, ..Self::default() }
    }

    fn hitting(self, cached_tokens: u32) -> Self {
        Self { found: Found { cached_tokens, ..self.found }, ..self }
    }

    fn read(&self) -> (Summary, Survey) {
        let tokens = [self.system].into_iter().chain(self.messages.iter().copied()).flat_map(|part| [part; 160]).chain([9999; 5]);
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: Vec::new(), ignore_eos: true };
        let (mut spec, key) = (RequestSpec::new("t".into(), tokens.collect(), sampling), TenantKey([self.tenant; 32]));
        let outline = Outline {
            system: self.system.into(),
            messages: self.messages.iter().map(|part| u64::from(*part)).collect(),
            ..Outline::default()
        };
        (spec.tenant_key, spec.cache_salt, spec.outline) = (Some(key), self.salt.into(), Some(outline.into()));
        let mut names = block_names(&Chain::new(key, &Fingerprint::default(), &spec.cache_salt), &spec.tokens, BLOCK.into());
        names.pop();
        let holdings = [HERE, THERE].into_iter().zip(self.held).map(|(node, blocks)| Holding { node, epoch: Epoch(1), blocks });
        let survey = Survey { names, holdings: holdings.collect() };
        (Summary::of(&spec, "m", BLOCK, &survey).unwrap(), survey)
    }

    fn run(&self, history: &mut History, id: u128) -> Miss {
        let (mut summary, survey) = self.read();
        let miss = history.explain(&summary, &survey, self.found);
        assert_eq!(miss.tokens.iter().sum::<u32>() + self.found.cached_tokens, summary.tokens);
        summary.place(id, self.found.node.unwrap(), Epoch(1));
        (summary.at_ms, summary.reusable_tokens) = (id as u64, miss.reusable_tokens);
        history.add(summary.into());
        miss
    }
}

fn after(first: &Chat, second: &Chat) -> Miss {
    let mut history = History::default();
    assert_eq!(first.run(&mut history, 1).cause(), Cause::New);
    second.run(&mut history, 2)
}

#[test]
fn each_cause_gets_its_tokens() {
    let (first, next) = (Chat::of(&[1, 2, 3]), Chat::of(&[1, 2, 3, 4]));
    assert_eq!(after(&first, &next.clone().hitting(640)).tokens, [165, 0, 0, 0, 0, 0]);
    assert_eq!(after(&first, &Chat::of(&[7]).hitting(160)).tokens, [165, 0, 0, 0, 0, 0], "another conversation is no change");
    let passed = after(&first, &Chat { held: [10, 40], ..next.clone().hitting(160) });
    assert_eq!((passed.tokens, passed.holder), ([165, 0, 0, 480, 0, 0], Some(THERE)));
    let unreported = after(&first, &Chat { found: Found { node: Some(THERE), ..next.found }, ..next.clone() });
    assert_eq!((unreported.cause(), unreported.holder), (Cause::PassedOver, Some(HERE)));
    let stateless = Chat { held: [40, 0], found: Found { has_states: true, ..next.found }, ..next.clone() };
    assert_eq!(after(&first, &stateless.hitting(320)).tokens, [165, 0, 0, 0, 320, 0]);
    let scored = Chat { held: [40, 0], found: Found { bypasses_cache: true, ..next.found }, ..next };
    assert_eq!(after(&first, &scored).cause(), Cause::Bypassed);
}

#[test]
fn a_change_has_its_part_and_its_place() {
    let first = Chat::of(&[1, 2, 3]);
    for (second, part, same_tokens) in [
        (Chat { system: 5, ..Chat::of(&[1, 2, 3, 4]) }, Part::System, 0),
        (Chat { salt: "s", ..first.clone() }, Part::Salt, 0),
        (Chat::of(&[1, 8, 3, 4]).hitting(320), Part::Message(1), 320),
        (Chat::of(&[2, 3, 4, 5]).hitting(160), Part::Message(0), 160),
    ] {
        let miss = after(&first, &second);
        assert_eq!(miss.change.map(|change| (change.part, change.same_tokens)), Some((part, same_tokens)));
        assert_eq!((miss.cause(), miss.tokens[Cause::Changed as usize]), (Cause::Changed, 640 - same_tokens));
    }
}

#[test]
fn an_eviction_has_its_time_and_tier_and_no_tenant_learns_of_another() {
    let (mut history, chat) = (History::default(), Chat::of(&[1, 2, 3]));
    chat.run(&mut history, 1);
    chat.read().1.names[10..].iter().for_each(|name| history.evicted(77, THERE, name, || Tier::Disk));
    let other = Chat { tenant: 1, ..chat.clone() };
    let (summary, survey) = other.read();
    assert_eq!(history.diagnose(&summary, &survey, 0, 1), Diagnosis::NotFound);
    assert_eq!(other.run(&mut history, 2).tokens[0], 645);
    let (summary, survey) = chat.read();
    assert_eq!([640, 160].map(|cached| history.diagnose(&summary, &survey, cached, 1)), [Diagnosis::Hit, Diagnosis::Unchanged]);
    let miss = chat.clone().hitting(160).run(&mut history, 3);
    assert_eq!((miss.tokens, miss.eviction), ([5, 0, 480, 0, 0, 0], Some(Eviction { at_ms: 77, node: THERE, tier: Tier::Disk })));
    history.retain_tenants(|_| false);
    assert_eq!(chat.run(&mut history, 4).cause(), Cause::New);
}

#[test]
fn the_curve_is_that_of_an_lru_cache_of_all_blocks() {
    let (mut history, mut sessions, mut prompts) = (History::default(), vec![Vec::new(); 24], Vec::new());
    for turn in 0..500 {
        let session = &mut sessions[(mix(turn) % 24).min(mix(!turn) % 24) as usize];
        session.truncate(if mix(turn << 20).is_multiple_of(25) { 0 } else { usize::MAX });
        session.push(turn as u32 + 1);
        Chat::of(session).run(&mut history, turn.into());
        prompts.push(Chat::of(session).read().1.names);
    }
    for capacity in [500, 1000, 2000, 4000] {
        let (mut used, mut by_age, mut clock, mut hits, mut tokens) = (BTreeMap::new(), BTreeMap::new(), 0, 0, 0);
        for names in &prompts {
            (hits, tokens) =
                (hits + 16 * names.iter().take_while(|name| used.contains_key(*name)).count(), tokens + 16 * names.len() + 5);
            for name in names.iter().rev() {
                clock += 1;
                used.insert(*name, clock).map(|old| by_age.remove(&old));
                by_age.insert(clock, *name);
            }
            while used.len() > capacity {
                used.remove(&by_age.pop_first().unwrap().1);
            }
        }
        let (exact, predicted) = (hits as f64 / tokens as f64, history.curve("m").unwrap().hit_rate(16.0 * capacity as f64));
        assert!((exact - predicted).abs() < 0.02, "{capacity} blocks: {predicted} for {exact}");
    }
}
