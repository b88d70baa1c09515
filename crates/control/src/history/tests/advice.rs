//! Forecasts and advice for one node with an exact LRU cache.

use millrace_types::layout::{KvDtype, KvLayout, KvParts, Windows};
use millrace_types::message::{CacheUse, StoreLoad, TierLoad};

use super::*;

const LAYOUT: KvLayout =
    KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 4, block_tokens: BLOCK, dtype: KvDtype::F32 };
const RECORD_BYTES: u64 = 4096;

/// A node whose disk is configured for `configured` blocks, and whose file system holds `real`.
fn disk_of(configured: u64, real: u64) -> Capacity {
    let disk = StoreLoad {
        up: true,
        blocks: real,
        bytes: real * RECORD_BYTES,
        bytes_max: configured * RECORD_BYTES,
        ..StoreLoad::default()
    };
    let tiers = TierLoad { disk: Some(disk), ..TierLoad::default() };
    let mut cache = CacheUse::default();
    cache.load.capacity_blocks = real;
    cache.load.memory_blocks = 100;
    let block = BlockSize::new(&LAYOUT, None);
    Capacity::new(vec![NodeCapacity::new(HERE, 100, block, (&tiers, Some(&cache)))], block, 1.0)
}

/// A node without storage whose heartbeat counts 100 blocks, as on a GPU.
fn pool_of(blocks: u64, windows: Option<&Windows>) -> Capacity {
    let mut cache = CacheUse::default();
    cache.load.capacity_blocks = blocks;
    cache.load.memory_blocks = blocks;
    let block = BlockSize::new(&LAYOUT, windows);
    Capacity::new(vec![NodeCapacity::new(HERE, 100, block, (&TierLoad::default(), Some(&cache)))], block, 1.0)
}

fn forecast(history: &History, capacity: &Capacity) -> Forecast {
    Forecast::new(history.curve("m").unwrap().since(0), capacity).unwrap()
}

fn advice(history: &History, tally: &Tally, capacity: &Capacity) -> Vec<Action> {
    Findings::new(tally, &BTreeMap::new()).of_cluster(capacity, Some(&forecast(history, capacity))).advice()
}

#[test]
fn the_advised_disk_gains_what_was_promised_and_then_nothing_is_advised() {
    let chats = sessions();
    let (history, before) = run_in_lru(&chats, 800);
    // A full file system changes only the wording.
    for capacity in [disk_of(800, 800), disk_of(1 << 20, 800)] {
        assert_eq!(forecast(&history, &capacity).doubts(), []);
        let [Action { remedy: Remedy::Grow { place: Place::Disk, bytes, added_bytes }, gain }] =
            advice(&history, &before, &capacity)[..]
        else {
            panic!("one action is expected");
        };
        assert_eq!(bytes - added_bytes, 800 * RECORD_BYTES);
        let after = run_in_lru(&chats, (bytes / RECORD_BYTES) as usize).1;
        assert!(gain > 0.1 && (hit_rate(&after) - hit_rate(&before) - gain).abs() < 0.01, "{gain}");
    }
    assert_eq!((disk_of(800, 800).limited_nodes(), disk_of(1 << 20, 800).limited_nodes()), (vec![], vec![HERE]));
    let (history, roomy) = run_in_lru(&chats, 20_000);
    assert_eq!(advice(&history, &roomy, &disk_of(20_000, 20_000)), []);
}

#[test]
fn a_node_without_a_disk_can_get_one_or_more_memory() {
    let (history, tally) = run_in_lru(&sessions(), 800);
    let block = BlockSize::new(&LAYOUT, None);
    let capacity = Capacity::new(vec![NodeCapacity::new(HERE, 800, block, (&TierLoad::default(), None))], block, 1.0);
    let place = |action: &Action| if let Remedy::Grow { place, .. } = action.remedy { Some(place) } else { None };
    assert_eq!(Vec::from_iter(advice(&history, &tally, &capacity).iter().map(place)), [Some(Place::Disk), Some(Place::Memory)]);
}

#[test]
fn the_cache_of_a_gpu_node_is_its_host_pool() {
    let (history, _) = run_in_lru(&sessions(), 800);
    let capacity = pool_of(800, None);
    assert_eq!(capacity.bytes() as usize, 800 * LAYOUT.block_bytes());
    assert_eq!(forecast(&history, &capacity).doubts(), []);
}

#[test]
fn a_hybrid_model_is_advised_no_space_for_states_that_it_does_not_keep() {
    let (history, tally) = run_in_lru(&sessions(), 800);
    let sizes = |windows: Option<&Windows>| {
        let size = |action: &Action| if let Remedy::Grow { bytes, .. } = action.remedy { bytes } else { 0 };
        Vec::from_iter(advice(&history, &tally, &pool_of(800, windows)).iter().map(size))
    };
    let dense = sizes(None);
    assert!(dense.len() == 2 && dense[0] > 800 * LAYOUT.block_bytes() as u64, "{dense:?}");
    assert_eq!(sizes(Windows::of_states(&LAYOUT, &[true, false]).as_ref()), [dense[0] / 2, dense[1] / 2]);
}

#[test]
fn a_smaller_cache_is_predicted_with_fewer_copies() {
    let history = run_in_lru(&sessions(), 800).0;
    let Capacity { nodes, block, .. } = disk_of(1600, 1600);
    let doubled = forecast(&history, &Capacity::new(nodes, block, 2.0));
    let single = forecast(&history, &disk_of(800, 800));
    // Half of the 1,600 blocks hold 533 distinct ones at 1.5 copies each.
    for (factor, distinct_factor) in [(0.5, 2.0 / 3.0), (1.0, 1.0), (2.0, 2.0)] {
        assert!((doubled.hit_rate(factor) - single.hit_rate(distinct_factor)).abs() < 1e-9, "{factor}");
    }
    assert!(doubled.hit_rate(0.5) > single.hit_rate(0.5));
}

#[test]
fn a_cache_that_acts_a_little_smaller_is_fitted_and_one_far_off_is_doubted() {
    let chats = sessions();
    let (history, tally) = run_in_lru(&chats, 800);
    let fitted = forecast(&history, &disk_of(1100, 1100));
    assert!((fitted.hit_rate(1.0) - hit_rate(&tally)).abs() < 0.01);
    assert!((fitted.hit_rate(2.0) - hit_rate(&run_in_lru(&chats, 1600).1)).abs() < 0.02);
    assert!(matches!(forecast(&history, &disk_of(8000, 8000)).doubts()[..], [Doubt::FarFromMeasured { .. }]));
    let few = run_in_lru(&chats[..10], 800).0;
    assert_eq!(forecast(&few, &disk_of(800, 800)).doubts(), [Doubt::FewRequests { requests: 10 }]);
}

#[test]
fn one_edit_gets_no_advice_and_a_habit_does() {
    let mut history = History::default();
    let mut tally = Tally::default();
    for request in 1..=4 {
        assert_eq!(Findings::new(&tally, &BTreeMap::new()).advice(), []);
        let chat = Chat { system: [text(request, 9), text(9, 770)].concat(), ..Chat::of(&[request + 20]) };
        tally += &Tally::of(944, &chat.run(&mut history), &[], None);
    }
    let tenants = BTreeMap::from([("acme".to_owned(), tally.clone()), ("other".to_owned(), Tally::default())]);
    let [Action { remedy: Remedy::KeepPrefix { tenant, change }, gain }] = &Findings::new(&tally, &tenants).advice()[..] else {
        panic!("one action is expected");
    };
    assert_eq!((tenant.as_deref(), change.part, change.requests), (Some("acme"), Part::System, 3));
    assert!((gain - 3.0 * 768.0 / (4.0 * 944.0)).abs() < 0.015, "{gain}");
}
