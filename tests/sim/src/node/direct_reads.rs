//! I2 for reads that go straight into their slots: once their gate has closed, no step and no other gate gets a slot that they may write.

use std::sync::Arc;

use millrace_scheduler::node::NodeOutput;
use millrace_scheduler::tier::Job;
use millrace_scheduler::tier::run::BatchRead;
use millrace_scheduler::transfer::Cells;
use millrace_types::ids::{AttemptId, Slot};

#[derive(Default)]
pub struct DirectReads {
    /// Each read in flight, and the slots that it may write behind a closed gate.
    in_flight: Vec<(Arc<BatchRead>, Vec<Slot>)>,
    /// The reads that had such slots.
    pub abandoned: u64,
}

impl DirectReads {
    pub fn on_output(&mut self, output: &NodeOutput) {
        match output {
            NodeOutput::Storage(_, Job::ReadBatch(batch)) if !batch.slots.is_empty() => {
                self.in_flight.push((batch.clone(), Vec::new()))
            }
            NodeOutput::Step(step) => self.assert_unused(step.rows.iter().flat_map(|row| row.table.iter().copied())),
            NodeOutput::OpenGate(_, _, gate) => self.assert_unused(gate.slots()),
            _ => {}
        }
    }

    /// No read writes a block whose `layers` pages stand.
    pub fn on_gate_closed(&mut self, gate: AttemptId, stands: &Cells, layers: u16) {
        for (batch, owned) in self.in_flight.iter_mut().filter(|(batch, _)| batch.first.gate == gate) {
            let slots = (batch.first.block..).zip(&batch.slots);
            owned.extend(slots.filter(|(block, _)| !(0..layers).all(|layer| stands.has(layer, *block))).map(|(_, slot)| *slot));
            self.abandoned += u64::from(!owned.is_empty());
        }
    }

    pub fn on_done(&mut self, done: &Arc<BatchRead>) {
        self.in_flight.retain(|(batch, _)| !Arc::ptr_eq(batch, done));
    }

    fn assert_unused(&self, slots: impl Iterator<Item = Slot>) {
        if self.in_flight.is_empty() {
            return;
        }
        for slot in slots {
            assert!(
                self.in_flight.iter().all(|(_, owned)| !owned.contains(&slot)),
                "I2: {slot:?} is used while a read may write it"
            );
        }
    }
}
