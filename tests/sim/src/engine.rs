//! The engines of a world's nodes: they compute their steps in order, layer by layer, and may fail a step or block for good.

use millrace_scheduler::node::NodeInput;
use millrace_types::engine::EngineError;

use crate::event::{Event, Host, Life};
use crate::process::Process;
use crate::world::World;

/// Longer than any layer takes, and much shorter than the pauses of processes.
pub const STEP_TIMEOUT_US: u64 = 1_000_000;
/// Engine faults that block the engine, in thousandths.
const BLOCKS: u64 = 200;

impl World {
    /// The engine gets a step, and begins it unless it has an older one.
    pub(crate) fn submit_step(&mut self, host: Host, life: Life) {
        let state = &mut self.hosts[host];
        let (Some(Process::Node(node)), true) = (&mut state.process, state.life == life) else { return };
        let step = node.submit();
        self.watch.computes((host, life), step);
        self.gateway.placements.coverage.steps_ahead += u64::from(step.is_ahead());
        match node.unfinished_steps() {
            1 if self.other_rank(host).is_some() => self.await_round(host),
            1 => self.next_layer(host, life, 0),
            _ => self.gateway.placements.coverage.pipelined_steps += 1,
        }
    }

    pub(crate) fn next_layer(&mut self, host: Host, life: Life, layer: u16) {
        let tokens = self.node(host, life).map_or(0, |node| node.step_tokens()) as u64;
        let after_us = self.random.between(self.plan.layer_us) * (1 + tokens / 4);
        self.schedule(after_us, Event::Layer(host, life, layer));
    }

    /// The engine computes a layer.
    pub(crate) fn compute(&mut self, host: Host, life: Life, layer: u16) {
        let breaks = self.random.chance(self.plan.faults.engine);
        let blocks = breaks && !self.calm && self.random.chance(BLOCKS);
        if self.node(host, life).is_none_or(|node| node.is_blocked) || self.is_poisoned(host, life) {
            return;
        }
        let Some(node) = self.node(host, life) else { return };
        if blocks && node.is_measured {
            node.is_blocked = true;
            self.gateway.placements.coverage.blocked_engines += 1;
            return;
        }
        let result = node.compute(layer);
        node.push(NodeInput::Layer(layer));
        match result {
            None => self.next_layer(host, life, layer + 1),
            Some(sampled) => {
                let result = if breaks { Err(EngineError("it broke".to_owned())) } else { Ok(sampled) };
                node.push(NodeInput::Stepped { result, elapsed_us: 0 }); // the node's own clock says how long it took
                if node.unfinished_steps() > 0 {
                    self.next_layer(host, life, 0);
                } else if self.other_rank(host).is_some() {
                    self.leave_round(host);
                }
            }
        }
        let after_us = self.random.between(self.plan.turn_us);
        self.wake(host, after_us);
    }
}
