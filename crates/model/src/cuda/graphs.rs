//! CUDA graphs of decode steps, one for each padded size (`padded`).
//!
//! The first step of a size launches its operations, which loads their kernels and makes cuBLAS's handle. The second is captured, and
//! from then on one launch replays it. All graphs share one pool of memory, so each copies its result out of it. Without a device that
//! captures, as on the mock driver, every padded step launches its operations.
//!
//! `schedule` chooses among the three, and a pass does as its [`GraphMode`] says.

mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use millrace_c10d::graph::{Capture, Graph, GraphError};
use millrace_kernels::cuda::StreamUse;
use tch::{Device, Kind, TchError, Tensor};

pub(super) use self::schedule::Schedule;
use crate::ModelError;
pub(super) use crate::backend::exchange::GraphSize as Size;
use crate::backend::{GraphMode, Row};
use crate::cuda::padded::{PlanBuffer, ROWS_MAX, RopeInput};
use crate::cuda::stream::OnStream;

/// The graphs of one backend, and the tensors that they read and write.
pub(super) struct Graphs {
    captured: BTreeMap<Size, Captured>,
    /// Only these can be captured. Rank 0 may ask for another in a later stage, whose ranks then all run it eagerly.
    launched: BTreeSet<Size>,
    /// Whether it is the only rank.
    is_alone: bool,
    /// The GPU, until a capture fails.
    ordinal: Option<usize>,
    /// Why it failed.
    pub(super) fault: Option<String>,
    pub(super) buffer: PlanBuffer,
    /// The hidden states from the stage before, `[ROWS_MAX, hidden]`.
    input: Option<Tensor>,
    /// The largest result so far, which later graphs write theirs to.
    output: Option<Tensor>,
}

struct Captured {
    graph: Graph,
    output: Tensor,
}

/// What a padded pass has beyond others.
pub(super) struct Padded {
    capture: Option<(Capture, OnStream)>,
    pub(super) size: Size,
    mode: GraphMode,
    /// Rows whose result is used. They come first.
    results: usize,
    pub(super) rope: RopeInput,
    /// The first rows of [`Graphs::input`].
    pub(super) input: Option<Tensor>,
    /// The logits, if the operations have ended in them.
    pub(super) logits: Option<Tensor>,
    /// The logits or hidden states, once they are being computed.
    output: Option<Tensor>,
}

/// Whether a row needs nothing but what [`PlanBuffer`] holds.
pub(super) fn is_replayable(row: &Row) -> bool {
    row.tokens.len() == 1 && row.images.is_none_or(|images| images.spans.is_empty()) && row.adapter.is_none() && !row.pooled
}

impl Padded {
    pub(super) fn new(size: Size, mode: GraphMode, results: usize, rope: RopeInput) -> Self {
        Self { capture: None, size, mode, results, rope, input: None, logits: None, output: None }
    }

    /// The result without the padding. The next padded pass overwrites it.
    pub(super) fn output(&self) -> Result<Tensor, ModelError> {
        Ok(self.output.as_ref().expect("the pass has been launched").f_narrow(0, 0, self.results as i64)?)
    }
}

impl Graphs {
    pub(super) fn new(buffer: PlanBuffer, device: Device, is_alone: bool) -> Self {
        let ordinal = if let Device::Cuda(ordinal) = device { Some(ordinal) } else { None };
        Self {
            captured: BTreeMap::new(),
            launched: BTreeSet::new(),
            is_alone,
            ordinal,
            fault: None,
            buffer,
            input: None,
            output: None,
        }
    }

    /// Copies the hidden states of the stage before to where graphs read them.
    pub(super) fn set_input(&mut self, pass: &mut Padded, hidden: &Tensor) -> Result<(), ModelError> {
        let (rows, width) = hidden.size2()?;
        let input = match &self.input {
            Some(input) => input,
            None => self.input.insert(Tensor::f_zeros([ROWS_MAX as i64, width], (Kind::Float, hidden.device()))?),
        };
        input.f_narrow(0, 0, rows)?.f_copy_(hidden)?;
        pass.input = Some(input.f_narrow(0, 0, pass.size.rows as i64)?);
        Ok(())
    }

    /// Launches the graph of the pass's size, or starts its capture, as the pass's mode says.
    pub(super) fn replay(&mut self, pass: &mut Padded) -> Result<bool, ModelError> {
        if let Some(Captured { graph, output }) = self.captured.get(&pass.size).filter(|_| pass.mode != GraphMode::Eager) {
            graph.replay().map_err(torch_error)?;
            pass.output = Some(output.shallow_clone());
            return Ok(true);
        }
        if let Some(ordinal) = self.ordinal.filter(|_| pass.mode == GraphMode::Capture && self.launched.contains(&pass.size)) {
            match self.begin_capture(ordinal) {
                Ok(capture) => pass.capture = Some(capture),
                Err(error) => self.stop_capturing(pass.size.rows, &error)?,
            }
        }
        Ok(false)
    }

    /// Takes what the pass's operations gave. Returns whether they run; if they were only captured, the pass begins again.
    pub(super) fn launched(&mut self, pass: &mut Padded, result: Result<Tensor, ModelError>) -> Result<bool, ModelError> {
        let Some((capture, _stream)) = pass.capture.take() else {
            let result = result?;
            if self.ordinal.is_some() && self.output.as_ref().is_none_or(|output| output.size()[0] < pass.size.rows as i64) {
                self.output = Some(result.shallow_clone());
            }
            self.launched.insert(pass.size);
            pass.output = Some(result);
            return Ok(true);
        };
        let output = result.and_then(|result| {
            let mut output = self.output.as_ref().expect("the size was launched before").f_narrow(0, 0, pass.size.rows as i64)?;
            output.f_copy_(&result)?;
            Ok(output)
        });
        match (output, capture.end().map_err(torch_error)) {
            (Ok(output), Ok(graph)) => drop(self.captured.insert(pass.size, Captured { graph, output })),
            (Err(error), _) | (_, Err(error)) => self.stop_capturing(pass.size.rows, &error)?,
        }
        Ok(false)
    }

    fn begin_capture(&self, ordinal: usize) -> Result<(Capture, OnStream), ModelError> {
        crate::startup::capture();
        let (stream, sibling) = (OnStream::enter(ordinal, StreamUse::Capture)?, self.captured.values().next());
        Ok((Capture::begin(ordinal, sibling.map(|sibling| &sibling.graph)).map_err(torch_error)?, stream))
    }

    /// One rank goes on without graphs. Several cannot, because the others are capturing or replaying the step's collectives.
    fn stop_capturing(&mut self, size: usize, error: &ModelError) -> Result<(), ModelError> {
        let fault = format!("the capture for {size} rows failed: {}", error.summary());
        if !self.is_alone {
            return Err(ModelError::other(format!("{fault}; start the node with --enforce-eager to run without CUDA graphs")));
        }
        tracing::warn!(rows = size, %error, "a CUDA graph could not be captured; batch sizes that have none yet run without");
        (self.ordinal, self.fault) = (None, Some(fault));
        Ok(())
    }
}

/// A copy in memory of its own.
pub(super) fn copied(tensor: &Tensor) -> Result<Tensor, ModelError> {
    let mut copy = tensor.f_empty_like()?;
    copy.f_copy_(tensor)?;
    Ok(copy)
}

fn torch_error(error: GraphError) -> ModelError {
    TchError::Torch(error.to_string()).into()
}
