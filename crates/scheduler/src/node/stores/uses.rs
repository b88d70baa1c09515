//! A request uses its chain twice: when it arrives, and when it ends. A tool call begins when the answer ends, so that is when a
//! session's retention must begin.

use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash, Time};

use super::Stores;
use crate::batch::Batch;
use crate::node::context::Context;
use crate::tier::ChainUse;

#[derive(Debug)]
pub(super) struct Renewal {
    /// An attempt that ends before this has used up too little of the lifetime to renew it.
    due: Option<Time>,
    owner: Owner,
    chain: Vec<BlockHash>,
    asked: Vec<(usize, u64)>,
    /// The lengths at which a hybrid model keeps a state.
    places: Vec<usize>,
}

impl Stores {
    /// A request has arrived: its chain counts as used, and is retained as it asks.
    pub fn on_request(&mut self, cx: &mut Context, attempt: AttemptId) {
        let Some((owner, chain)) = cx.batch.chain(attempt).filter(|_| self.is_enabled) else { return };
        let chain = chain.to_vec();
        let block_tokens = usize::from(cx.geometry.layout.block_tokens);
        let retain = cx.batch.options(attempt).into_iter().flat_map(|options| &options.retain);
        let asked = Vec::from_iter(retain.map(|r| (r.tokens as usize / block_tokens, u64::from(r.seconds) * 1_000_000)));
        self.retain(cx, owner, &chain, &asked);
        self.note_places(cx, attempt, owner, &chain);

        let due = asked.iter().map(|(_, lifetime_us)| cx.now.after(lifetime_us / 8)).min();
        if due.is_some() || self.listing.is_some() {
            let places = cx.batch.places(attempt).to_vec();
            self.renewals.insert(attempt, Renewal { due, owner, chain, asked, places });
        }
    }

    /// Renews the lifetimes of a chain in every tier; `asked` lists new ones as blocks and microseconds.
    pub fn retain(&mut self, cx: &mut Context, owner: Owner, chain: &[BlockHash], asked: &[(usize, u64)]) {
        self.retention.used(cx.now, owner, chain, asked);
        self.apply_retention(cx.batch);

        let usage = ChainUse { owner, chain, cached: cx.batch.pool().prefix(chain), retain: asked };
        for store in &mut self.tiers {
            store.on_used(cx.now, usage);
        }
        self.list_chain(cx, chain);
        self.drain(cx);
    }

    pub(super) fn renew_ended(&mut self, cx: &mut Context) {
        let ended = Vec::from_iter(self.renewals.extract_if(.., |attempt, _| !cx.gateways.contains_key(attempt)));
        for (_, Renewal { due, owner, mut chain, asked, places }) in ended {
            if due.is_some_and(|due| cx.now >= due) {
                let cached = cx.batch.pool().prefix(&chain);
                self.retain(cx, owner, &chain[..cached], &asked);
            } else {
                self.list_chain(cx, &chain);
            }

            // The next turn continues the answer, or a place of the prompt.
            if let Some(last) = chain.last().copied().filter(|_| self.listing.is_some()) {
                chain.extend(cx.batch.pool().continuation(&last));
                for blocks in places.into_iter().chain([chain.len()]) {
                    self.list_end(cx, &chain[..blocks]);
                }
            }
        }
    }

    pub(super) fn apply_retention(&mut self, batch: &mut Batch) {
        for (name, is_retained) in self.retention.take_changes() {
            batch.set_retained(name, is_retained);
        }
    }
}
