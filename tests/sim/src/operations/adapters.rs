//! The pods' copies of an adapter whose directory the trainer has deleted.
//!
//! - I33: no restart, replay or replacement of pods loses an adapter, and a removed one leaves no copy.

use std::collections::BTreeMap;

use millrace_adapters::keeper::{Fetch, Fetched, Keeper, is_removed};
use millrace_cluster::cluster::{AdapterChange, Entry, RegisteredAdapter};
use millrace_types::ids::Time;
use millrace_types::message::{Adapter, AdapterDigest, CopyReport, Frame};

use super::rollout::Rollout;
use super::scenarios::small;
use super::{End, MAIN, OLD, SECOND_US, VOTERS, World};
use crate::event::ReplicaEvent;

const DIGEST: AdapterDigest = AdapterDigest([7; 32]);
/// A large adapter takes longer to copy than an old pod takes to stop.
const FETCH_US: u64 = 4 * SECOND_US;

/// A pod's cache directory, and the node's rules for it.
#[derive(Default)]
pub struct Copies {
    pub keeper: Keeper,
    pub is_ready: bool,
    /// Each copy's stored log index.
    files: BTreeMap<AdapterDigest, u64>,
    fetch: Option<(Fetch, Time)>,
    reported: CopyReport,
}

impl Copies {
    pub fn hear(&mut self, now: Time, frame: &Frame) {
        let Frame::AdapterList(list) = frame else { return };
        for digest in self.keeper.on_list(now, list.clone()) {
            self.remove(&digest, list.index);
        }
    }

    fn keep(&mut self, digest: AdapterDigest, wanted_at: u64) {
        let stored = self.files.entry(digest).or_default();
        *stored = wanted_at.max(*stored);
    }

    fn remove(&mut self, digest: &AdapterDigest, removed_at: u64) {
        self.files.retain(|own, wanted_at| own != digest || !is_removed(removed_at, *wanted_at));
    }
}

impl World {
    /// Begins or ends a pod's fetch, and reports what it lacks.
    pub(super) fn turn_copies(&mut self, pod: usize) {
        let (now, has_directory) = (self.now, self.has_adapter_directory);
        let copies = &mut self.pods[pod].copies;
        if copies.fetch.is_none() {
            copies.fetch = copies.keeper.next_fetch(now).map(|fetch| {
                let is_here = has_directory || copies.files.contains_key(&fetch.adapter.digest);
                (fetch, now.after(if is_here { 0 } else { FETCH_US }))
            });
        }
        let Some((fetch, _)) = copies.fetch.take_if(|(_, end)| *end <= now) else { return };

        let digest = fetch.adapter.digest;
        let result = self.fetch_result(pod, &fetch);
        let copies = &mut self.pods[pod].copies;
        if result == Fetched::Kept {
            copies.keep(digest, fetch.wanted_at);
        }
        if !copies.keeper.on_fetched(now, &digest, result) {
            copies.remove(&digest, fetch.wanted_at);
        }

        if std::mem::replace(&mut copies.reported, copies.keeper.report()) != copies.reported {
            let (_, details) = self.pods[pod].greeting();
            let links = self.links.iter().filter(|(_, ends)| ends.contains(&End::Pod(pod)));
            self.carry(End::Pod(pod), links.map(|(link, _)| (*link, Frame::NodeDetails(details.clone()))).collect());
        }
    }

    fn fetch_result(&self, pod: usize, fetch: &Fetch) -> Fetched {
        let peers = self.pods.iter().filter(|other| fetch.peers.iter().any(|peer| peer.name == other.join.name));
        let mut sources = peers.clone().chain([&self.pods[pod]]).filter(|source| source.runs(self.now));
        if self.has_adapter_directory || sources.any(|source| source.copies.files.contains_key(&fetch.adapter.digest)) {
            return Fetched::Kept;
        }
        if peers.clone().all(|peer| peer.runs(self.now)) { Fetched::Nowhere } else { Fetched::Failed("no answer".into()) }
    }

    /// `millctl lora add` at the first coordinator, after which the trainer deletes its directory.
    fn add_adapter(&mut self) {
        let adapter = Adapter::new("sql".into(), "/trainer".into(), DIGEST);
        self.has_adapter_directory = true;
        self.change_adapters(AdapterChange::Add(RegisteredAdapter::new(None, MAIN.into(), adapter)));
        self.has_adapter_directory = false;
        assert_eq!(self.copies(), self.shape.nodes, "I33: a node has not copied a new adapter");
    }

    fn change_adapters(&mut self, change: AdapterChange) {
        self.push(0, ReplicaEvent::Propose(Entry::Adapters(change)));
        self.run_for(0.5);
    }

    fn copies(&self) -> usize {
        self.pods.iter().filter(|pod| pod.runs(self.now) && pod.copies.files.contains_key(&DIGEST)).count()
    }
}

/// An adapter is removed, and added again while a coordinator is down. That one then replays the removal before it catches up.
pub fn adapter_and_replay(seed: u64) {
    let mut world = World::new(seed, small(seed));
    let remove = || AdapterChange::Remove(None, "sql".into());
    world.add_adapter();
    world.change_adapters(remove());
    assert_eq!(world.copies(), 0, "I33: a removed adapter has a copy");

    let (leader, _) = world.leader().expect("the cluster has served");
    let follower = (1..VOTERS).find(|host| *host != leader).expect("two hosts follow");
    world.kill(follower, Some(2 * SECOND_US));
    world.add_adapter();
    world.deaf_host = Some(follower);
    world.run_with(6.0, |world| assert_eq!(world.copies(), world.shape.nodes, "I33: a replay deletes a copy"));

    world.deaf_host = None;
    world.run_for(2.0);
    world.change_adapters(remove());
    assert_eq!(world.copies(), 0, "I33: a removed adapter has a copy");
}

/// An upgrade of the image replaces every pod, and with it every copy.
pub fn adapter_in_a_rollout(seed: u64) {
    let mut world = World::new(seed, super::Shape { nodes: 1 + seed as usize % 2, ..small(seed) });
    world.add_adapter();
    let old_pods = world.pods.len();
    let mut rollout = Rollout::new(&world, OLD, OLD, Some(2 * SECOND_US));
    world.run_with(30.0, |world| {
        rollout.step(world);
        assert!(world.copies() > 0, "I33: at {:?} the last copy is gone", world.now);
    });

    let is_replaced = world.pods[..old_pods].iter().all(|pod| pod.has_exited || pod.join.model.name != MAIN);
    assert!(is_replaced && world.copies() == world.shape.nodes, "I33: the new pods lack the adapter");
}
