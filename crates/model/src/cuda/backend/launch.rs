//! Padded passes that the host does not wait for. A pass may take its tokens from the one before, on the device.
//!
//! The stream has, for each: the plan's upload, the graph, the sampler, the tokens' download, and the copy of the new KV to the host.
//! Two passes write the same pages of the host, so the second's copy is launched when the first's has landed. The device is then busy
//! with the second's graph. The sampler is launched in a call of its own, so that token masks can be computed during the graph.
//!
//! Of several ranks only the first embeds tokens and samples, so the others need no tokens.

use std::collections::VecDeque;

use millrace_kernels::cuda::{Landing, Staging};
use tch::Tensor;

use super::{Cuda, Pass};
use crate::ModelError;
use crate::backend::{Launcher, Row, Sample, Tokens};
use crate::cuda::graphs::is_replayable;
use crate::cuda::padded::ROWS_MAX;
use crate::cuda::plan::Spans;
use crate::cuda::sample::{Results, SamplePlan};
use crate::sampler::{Output, RowSample};
use crate::tensors::on_device;

#[derive(Default)]
pub(super) struct Launches {
    /// Set for the next pass.
    next: Option<Tokens>,
    /// The newest pass, until its sampler is launched.
    unsampled: Option<Unsampled>,
    /// Those before it, oldest first.
    passes: VecDeque<InFlight>,
    /// What the newest has written, until its copy to the host is launched.
    unmirrored: Option<Spans>,
    /// Buffers that no pass downloads to.
    spare: Vec<Staging>,
}

/// Views of memory that the next pass overwrites.
struct Unsampled {
    logits: Tensor,
    /// The pass's input tokens.
    ids: Tensor,
    /// The [`SamplePlan::words`] of its rows.
    parameters: Tensor,
}

struct InFlight {
    /// First, so that the download has ended when its buffers are dropped.
    downloaded: Landing,
    host: Staging,
    results: Results,
}

impl Cuda {
    pub(super) fn is_launchable(&self, rows: &[Row]) -> bool {
        let is_plain = |row: &Row| is_replayable(row) && matches!(row.sample, Some(Sample::Token { .. }));
        let fits = self.graphs.is_some() && self.padded_size(rows).is_some();
        // Only sparse models choose experts or n-gram embeddings by token id, which every rank would have to know.
        let has_tokens = self.is_alone || self.sparse_positions.is_none();
        has_tokens && self.ops.is_some() && !rows.is_empty() && rows.iter().all(is_plain) && fits
    }

    /// Call first in every pass. `None` for one that the host waits for.
    pub(super) fn begin_launch(&mut self) -> Result<Option<Tokens>, ModelError> {
        let tokens = self.launches.next.take();
        // The spans are in the buffer that this pass's plan overwrites.
        if self.launches.unmirrored.is_some() || tokens.is_none() {
            assert!(self.is_alone || self.launches.unmirrored.is_none(), "rank 0 has a pass mirrored before the next");
            self.settle()?;
        }
        Ok(tokens)
    }

    /// Turns the row indices in a pass's plan into the tokens that those rows sample.
    pub(super) fn with_tokens<'a>(&self, pass: Pass<'a>, tokens: Option<Tokens>) -> Result<Pass<'a>, ModelError> {
        if tokens == Some(Tokens::Sampled) {
            let before = self.launches.passes.back().expect("a pass ahead follows a launched one");
            let mut ids = pass.plan.ids.f_narrow(0, 0, pass.rows.len() as i64)?;
            // A row whose logits are not finite samples -1, which must not index the embedding.
            ids.f_copy_(&before.results.tokens()?.f_index_select(0, &ids)?.f_clamp_min(0)?)?;
        }
        Ok(Pass { is_launched: tokens.is_some(), ..pass })
    }

    pub(super) fn finish_launch(&mut self, mut pass: Pass<'_>) -> Result<(), ModelError> {
        if self.has_head {
            self.launches.unsampled = Some(Unsampled {
                logits: pass.padded.as_ref().expect("a launched pass is padded").output()?,
                ids: pass.plan.ids.shallow_clone(),
                parameters: pass.sampling.parameters().expect("a launched pass samples on the device").shallow_clone(),
            });
        }
        self.prepare_next(&mut pass)?;
        let written = std::mem::take(&mut pass.plan.spans.written);
        self.launches.unmirrored = Some(Spans { written, numbers: pass.plan.spans.numbers.shallow_clone() });
        if self.is_alone && !self.pool.is_mirroring() {
            self.start_mirror()?;
        }
        Ok(())
    }
}

impl Launcher for Cuda {
    fn launch_next(&mut self, tokens: Tokens) {
        self.launches.next = Some(tokens);
    }

    fn sample(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        let Unsampled { logits, ids, parameters } = self.launches.unsampled.take().expect("a pass has been launched");
        let _no_grad = tch::no_grad_guard();
        let _stream = self.stream.enter()?;
        let launched = self.launch_sampler(&SamplePlan::uploaded(rows, &parameters)?, logits, Some(&ids))?;
        let results = launched.results.expect("a launched pass samples on the device");
        let gpu = self.pool.gpu().expect("only a GPU's pool has graphs");
        let mut host = self.launches.spare.pop().map_or_else(|| gpu.staging(Results::ROW_WORDS_MAX * ROWS_MAX), Ok)?;
        let downloaded = gpu.download_staged(on_device(&results.words), results.words.numel(), &mut host)?;
        self.launches.passes.push_back(InFlight { downloaded, host, results });
        Ok(())
    }

    fn output(&mut self) -> Result<Output, ModelError> {
        let InFlight { downloaded, mut host, results } = self.launches.passes.pop_front().expect("a pass has sampled");
        // Nobody may hear of its tokens before its pages are locked.
        let is_newest = self.launches.passes.is_empty() && self.launches.unsampled.is_none();
        if self.is_alone && is_newest && self.launches.unmirrored.is_some() {
            self.settle()?;
        }
        downloaded.wait()?;
        let (draws, edited) = results.read(bytemuck::cast_slice(host.numbers()));
        self.launches.spare.push(host);
        Ok(Output { rows: draws.into_iter().map(RowSample::Sampled).collect(), logits: Vec::new(), edited })
    }

    fn land_mirror(&mut self) -> Result<(), ModelError> {
        self.pool.land_mirror()
    }

    fn start_mirror(&mut self) -> Result<(), ModelError> {
        let Some(spans) = self.launches.unmirrored.take() else { return Ok(()) };
        let _stream = self.stream.enter()?;
        self.pool.start_mirror(&spans)
    }
}
