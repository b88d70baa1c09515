//! What the batch wants done, and the step in flight.

use alloc::vec::Vec;

use super::{Action, Effect, Node};
use crate::batch::{Input, Output};
use crate::engine::{EngineError, Row, Sampled, Step};
use crate::message::{Frame, Message, TokenOut};
use crate::transfer::{Grid, send};

impl Node {
    pub(super) fn grid(&self, blocks: usize) -> Grid {
        Grid { layers: self.layout.layers, blocks: blocks as u32, cell_bytes: self.layout.cell_bytes() as u64 }
    }

    pub(super) fn drain_batch(&mut self) {
        loop {
            self.map_pages();
            while let Some(output) = self.batch.poll() {
                self.on_batch(output);
                self.map_pages();
            }
            // Only now, so that the gates of sequences that have ended close before another opens on their slots.
            let Some((attempt, chain)) = self.batch.poll_miss() else { return };
            self.on_miss(attempt, chain);
        }
    }

    fn on_batch(&mut self, output: Output) {
        match output {
            Output::Begun { attempt, table, names, cached_blocks, deadline } => {
                self.on_begun(attempt, (table, names), cached_blocks, deadline);
            }
            Output::Reserved { attempt, table, names, have_blocks } => self.on_reserved(attempt, table, names, have_blocks),
            Output::Refused { attempt, kind, detail } if self.asking.contains_key(&attempt) => {
                self.gateways.remove(&attempt);
                self.decline(attempt, kind, detail);
            }
            Output::Refused { attempt, kind, detail } => self.fail(attempt, kind, detail),
            Output::Token(token) => self.on_token(token),
            Output::Failed(failed) => {
                // the gateway is told why first: to end the hand-over may say less
                self.fail(failed.attempt, failed.kind, failed.detail.clone());
                self.end(failed.attempt, failed.kind, &failed.detail);
            }
            Output::Block(op) => self.on_block(op),
        }
    }

    fn on_token(&mut self, mut token: TokenOut) {
        if let Some(stats) = &mut token.prefill {
            stats.node.clone_from(&self.name);
        }
        self.count_hits(&token);
        let (attempt, first_token, finished) = (token.attempt, token.token, token.finish.is_some());
        match self.batch.take_scores(&token) {
            Some(scores) => {
                let link = self.gateways.get(&attempt).and_then(|replica| self.uplinks.link(*replica));
                self.effects.extend(link.map(|link| Action::Send(link, Frame::Token(token, scores))));
            }
            None => self.tell_gateway(attempt, Message::Token(token)),
        }
        if self.leaving.contains_key(&attempt) {
            self.send_input(attempt, send::Input::Computed { first_token, finished });
        } else if finished {
            self.gateways.remove(&attempt);
        }
    }

    /// Begins the next step, if there is none and something to compute. What begins with it is heard of first, so that the layers of
    /// this very step find their hand-over.
    pub(super) fn begin_step(&mut self) {
        self.tiers.step_due = false;
        let Some(step) = self.batch.next_step(self.now) else { return self.turn_overlap() };
        self.follow_layers(&step);
        self.rates.begun(self.now, &step);
        let options = self.batch.row_options();
        self.effects.push_back(if options.is_empty() { Effect::Step(step).into() } else { Action::Step(step, options) });
    }

    /// From now on the layers of the step in flight go to the KV transfers of its rows.
    pub(super) fn follow_layers(&mut self, step: &Step) {
        self.drain_batch();
        let block_tokens = self.layout.block_tokens;
        let ready = |row: &Row| Some((row.attempt, self.leaving.get(&row.attempt)?.blocks(row.end(), block_tokens)));
        self.in_flight = step.rows.iter().filter_map(ready).collect();
    }

    pub(super) fn on_layer(&mut self, layer: u16) {
        self.tiers.overlap.iter_mut().for_each(|overlap| overlap.computed_layers = layer + 1);
        let rows = core::mem::take(&mut self.in_flight);
        rows.iter().for_each(|&(attempt, blocks)| self.send_input(attempt, send::Input::Ready { layer, blocks }));
        self.in_flight = rows;
    }

    pub(super) fn on_stepped(&mut self, result: Result<Vec<Sampled>, EngineError>, elapsed_us: u64) {
        if self.tiers.overlap.is_some() {
            return self.discard_overlap();
        }
        self.in_flight.clear();
        // A step that fails at once is no fast one: the node would look like the best of all.
        if result.is_ok() {
            self.rates.stepped(elapsed_us);
        }
        self.batch.handle(self.now, Input::Stepped(result));
    }
}
