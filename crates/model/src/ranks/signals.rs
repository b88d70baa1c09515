//! What the ranks of a data-parallel group tell each other outside a round. Their links form a tree, and each passes on what is new to it.
//!
//! An idle rank waits here and not in a collective, so an idle group uses no CPU and a step can begin on any rank.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_types::engine::{GroupState, RoundLoad};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};

use super::fate::Fate;
use super::link::{Frame, Link};
use super::message::Message;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(super) enum Signal {
    /// A rank has tokens for the round of this number.
    Round(u64),
    Drain,
    /// This rank has no more work.
    Drained(usize),
}

pub(super) struct Signals {
    /// Ranks of the group.
    size: usize,
    fate: Arc<Fate>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each with the data-parallel rank at its other end.
    links: Vec<(usize, Link)>,
    /// The last round that any rank has asked for, and the last that this one has voted in.
    wanted: u64,
    joined: u64,
    is_draining: bool,
    drained: BTreeSet<usize>,
    others: RoundLoad,
    on_change: Option<Box<dyn Fn() + Send + Sync>>,
}

impl Signals {
    pub(super) fn new(size: usize, fate: &Arc<Fate>) -> Arc<Self> {
        Arc::new(Self { size, fate: fate.clone(), state: Mutex::default() })
    }

    pub(super) fn add_link(&self, peer: usize, link: Link) {
        self.state.lock().links.push((peer, link));
    }

    pub(super) fn watch(&self, on_change: Box<dyn Fn() + Send + Sync>) {
        self.state.lock().on_change = Some(on_change);
    }

    /// Takes a signal of this rank's own, or one `from` a neighbour.
    pub(super) fn hear(&self, signal: Signal, from: Option<usize>) {
        let mut state = self.state.lock();
        let is_new = match signal {
            Signal::Round(number) => {
                let before = state.wanted;
                state.wanted = before.max(number);
                number > before
            }
            Signal::Drain => !std::mem::replace(&mut state.is_draining, true),
            Signal::Drained(rank) => state.drained.insert(rank),
        };
        if !is_new {
            return;
        }
        // Under the lock, so that a neighbour has heard of all ranks before the link closes.
        let frame = Frame::of(&Message::Signal(signal));
        state.links.iter().filter(|(peer, _)| Some(*peer) != from).for_each(|(_, link)| link.send(&frame));
        if !matches!(signal, Signal::Round(number) if number <= state.joined) {
            state.on_change.iter().for_each(|on_change| on_change());
        }
        if state.drained.len() == self.size {
            drop(state);
            self.fate.end("the data-parallel group has drained");
        }
    }

    /// This rank is about to vote. If it `has_tokens`, the others must too.
    pub(super) fn join(&self, has_tokens: bool) {
        let mut state = self.state.lock();
        state.joined += 1;
        let number = state.joined;
        drop(state);
        if has_tokens {
            self.hear(Signal::Round(number), None);
        }
    }

    pub(super) fn set_others(&self, load: RoundLoad) {
        self.state.lock().others = load;
    }

    pub(super) fn state(&self) -> GroupState {
        let (own, mut state) = (self.state.lock(), GroupState::default());
        (state.is_awaited, state.others) = (own.wanted > own.joined, own.others);
        (state.is_draining, state.has_ended) = (own.is_draining, own.drained.len() == self.size);
        state
    }
}
