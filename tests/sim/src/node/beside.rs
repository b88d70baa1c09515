//! What happens in a node beside its drive loop: the engine's thread computes, the tasks of arriving streams place cells.

use millrace_scheduler::transfer::Span;
use millrace_scheduler::transfer::gate::Place;
use millrace_types::engine::StepOutput;
use millrace_types::ids::{AttemptId, Generation};

use super::{Node, Waiting};
use crate::memory;
use millrace_types::ids::LinkNo;

/// A cell on its way.
#[derive(Clone, Debug)]
pub struct Cell {
    /// Its place.
    pub layer: u16,
    /// Its place.
    pub block: u32,
    /// What it holds.
    pub words: Vec<u64>,
    /// Digest of what it held when it left.
    pub digest: u64,
}

impl Node {
    /// The engine computes one layer of the step; the result after the last. Called by the engine, not by the drive loop.
    pub fn compute(&mut self, layer: u16) -> Option<StepOutput> {
        let (step, hashes, _) = self.steps.get_mut(self.finished).expect("the engine has a step");
        step.fill_in(&self.sampled);
        for (row, hashes) in step.rows.iter().zip(hashes.iter_mut()) {
            hashes.push(self.memory.compute(row, layer));
        }
        self.finished += usize::from(layer + 1 == self.layers);
        let output = (layer + 1 == self.layers).then(|| self.processors.sample(step, hashes, self.vocab));
        output.inspect(|output| self.sampled = output.token_ids())
    }

    /// Tokens of the step that the engine computes.
    pub fn step_tokens(&self) -> usize {
        self.steps.get(self.finished).into_iter().flat_map(|(step, ..)| &step.rows).map(|row| row.tokens.len()).sum()
    }

    /// A KV stream begins on a link; false when it may not write. Called by the stream, not by the drive loop.
    pub fn stream_opens(&mut self, link: LinkNo, attempt: AttemptId, generation: Generation, span: &Span) -> bool {
        let gate = self.gates.get_mut(&attempt).filter(|(asks, _)| *asks == link);
        let admitted = gate.is_some_and(|(_, gate)| gate.admit(generation, span));
        if !admitted {
            self.refused += 1;
            self.inbox.push_back(Waiting::Arrived(attempt));
        }
        admitted
    }

    /// A reader thread copies a record through a gate.
    pub fn record_arrives(&mut self, gate: AttemptId, generation: Generation, cells: &[Cell]) {
        let waiting = self.inbox.len();
        cells.iter().for_each(|cell| _ = self.cell_arrives(gate, generation, cell));
        self.inbox.truncate(waiting); // only streams report on their gate
    }

    /// A cell of a stream is there: copied to its place if it may be written; false when the stream is to be dropped.
    pub fn cell_arrives(&mut self, attempt: AttemptId, generation: Generation, cell: &Cell) -> bool {
        let Cell { layer, block, ref words, digest: expected } = *cell;
        let Some((_, gate)) = self.gates.get_mut(&attempt) else { return false };
        match gate.place(generation, layer, block) {
            Place::Write(slot, name) => {
                self.memory.place(slot, layer, words);
                gate.placed(layer, block, memory::digest(&name, layer, words), expected);
                gate.check();
                self.inbox.push_back(Waiting::Arrived(attempt));
                true
            }
            Place::Stands => true,
            Place::Closed => false,
        }
    }
}
