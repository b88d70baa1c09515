//! A recurrent layer on the CPU: Gated DeltaNet, and what Mamba-2 shares with it. Source: transformers' `modeling_qwen3_5.py`.

use millrace_checkpoint::DeltaNet as Shape;
use millrace_checkpoint::spec::PageRun;
use millrace_kernels::{Into, Isa, KvSlab, Norm, Team, delta, elementwise};

use crate::ModelError;
use crate::backend::recurrent::{L2_EPS, Segment};
use crate::backend::weights::{DeltaNet, DeltaRule};
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::{ALONE_MAX, Cpu};

/// Where a layer's states are.
#[derive(Clone, Copy)]
pub(crate) struct States<'a> {
    pub(crate) segments: &'a [Segment],
    pub(crate) slab: &'a KvSlab,
    pub(crate) layer: usize,
    /// The rank's runs of a page; `None` if it has the whole state.
    pub(crate) runs: Option<&'a [PageRun]>,
}

impl DeltaNet<Cpu> {
    /// Advances the states by the step's tokens. `out`: `[tokens, value_heads, value_dim]`.
    pub(crate) fn mix(
        &self,
        (hidden, norm): (&[f32], Norm<'_>),
        states: States<'_>,
        multiplier: &mut Multiplier,
        [inputs, convolved, by_head]: &mut Between,
        out: &mut Vec<f32>,
    ) -> Result<(), ModelError> {
        let (rule, shape) = (&self.rule, &self.rule.shape);
        let (tokens, width) = (hidden.len() / self.input.matrix.columns(), self.input.matrix.rows());
        let inputs = sized(inputs, tokens * width);
        multiplier.multiply(hidden, Some(norm), &self.input, Into::Set(inputs))?;
        let (compute, values) = ((multiplier.products.team(), multiplier.products.isa()), shape.value_heads * shape.value_dim);
        out.resize(tokens * values, 0.0);
        for segment in states.segments {
            let (inputs, count) = (&inputs[segment.tokens.start * width..segment.tokens.end * width], segment.tokens.len());
            let (convolved, by_head) = (sized(convolved, count * shape.channels()), sized(by_head, count * values));
            states.advance(segment, shape, |matrices, history| {
                rule.convolve(compute, inputs, history, convolved);
                rule.recur(compute, [inputs, convolved], matrices, by_head);
            })?;
            for (index, head) in by_head.chunks_exact(shape.value_dim).enumerate() {
                let at = (segment.tokens.start + index % count) * values + index / count * shape.value_dim;
                out[at..at + shape.value_dim].copy_from_slice(head);
            }
        }
        if shape.mamba.is_some() {
            rule.norm_groups(compute, out);
        }
        Ok(())
    }
}

impl States<'_> {
    /// Has `update` take the matrices and the convolution's history from before a segment to after it, in the segment's page.
    fn advance(&self, segment: &Segment, shape: &Shape, update: impl FnOnce(&mut [f32], &mut [f32])) -> Result<(), ModelError> {
        if let Some(runs) = self.runs {
            return self.advance_runs(segment, (shape, runs), update);
        }
        let bytes = shape.state_bytes();
        let mut page = self.slab.write(segment.slot, self.layer);
        match segment.from {
            None => page[..bytes].fill(0),
            Some(from) if from != segment.slot => page[..bytes].copy_from_slice(&self.slab.read(from, self.layer)[..bytes]),
            Some(_) => {}
        }
        advance_state(bytemuck::cast_slice_mut(&mut page[..bytes]), segment, shape, update)
    }

    /// The same on a copy of the rank's runs, while other ranks work on theirs. One of them owns and checks the count of tokens.
    fn advance_runs(
        &self,
        segment: &Segment,
        (shape, runs): (&Shape, &[PageRun]),
        update: impl FnOnce(&mut [f32], &mut [f32]),
    ) -> Result<(), ModelError> {
        let owned = || runs.iter().filter(|run| run.owned).map(|run| (run.host.clone(), run.local..run.local + run.host.len()));
        let mut state = vec![0.0; shape.state_lens().iter().sum()];
        *state.last_mut().expect("a state ends with its count of tokens") = segment.positions.start as f32;
        if let Some(from) = segment.from {
            let (page, bytes) = (self.slab.read(from, self.layer), bytemuck::cast_slice_mut::<f32, u8>(&mut state));
            owned().for_each(|(host, local)| bytes[local].copy_from_slice(&page[host]));
        }
        advance_state(&mut state, segment, shape, update)?;
        let (mut page, bytes) = (self.slab.write(segment.slot, self.layer), bytemuck::cast_slice::<f32, u8>(&state));
        owned().for_each(|(host, local)| page[host].copy_from_slice(&bytes[local]));
        Ok(())
    }
}

fn advance_state(
    state: &mut [f32],
    segment: &Segment,
    shape: &Shape,
    update: impl FnOnce(&mut [f32], &mut [f32]),
) -> Result<(), ModelError> {
    let (seen, state) = state.split_last_mut().expect("a state ends with its count of tokens");
    // Unlike KV, a state cannot be rewound: computing a position twice would silently give another result.
    if *seen != segment.positions.start as f32 {
        let what = format!("starts at position {}, but its recurrent state is that of position {seen}", segment.positions.start);
        return Err(ModelError::Row { row: segment.row, what });
    }
    let (matrices, history) = state.split_at_mut(shape.state_lens()[0]);
    update(matrices, history);
    *seen = segment.positions.end as f32;
    Ok(())
}

impl DeltaRule<Cpu> {
    /// The causal convolution and its SiLU: `out`, `[tokens, channels]`. Advances `history`. The delta rule's queries and keys are
    /// normalised.
    fn convolve(&self, (team, isa): (&Team, Isa), inputs: &[f32], history: &mut [f32], out: &mut [f32]) {
        let (channels, past) = (self.shape.channels(), self.shape.conv_taps - 1);
        let tokens = out.len() / channels;
        let first = self.shape.mamba.map_or(0, |_| self.shape.value_heads * self.shape.value_dim);
        let new = |token: usize| &inputs[token * (inputs.len() / tokens) + first..][..channels];
        let before = &*history;
        let input = |at: usize| if at < past { &before[at * channels..][..channels] } else { new(at - past) };
        team.chunks(out, channels, ALONE_MAX / channels, |token, out| {
            match &self.conv_bias {
                Some(bias) => out.copy_from_slice(bias),
                None => out.fill(0.0),
            }
            for (tap, weights) in self.conv.chunks_exact(channels).enumerate() {
                out.iter_mut().zip(weights).zip(input(token + tap)).for_each(|((out, weight), x)| *out += weight * x);
            }
            elementwise::swish(isa, 1.0, out);
            if self.shape.mamba.is_none() {
                self.normalise(out);
            }
        });
        let kept = past.saturating_sub(tokens);
        history.copy_within((past - kept) * channels.., 0);
        for (to, token) in history[kept * channels..].chunks_exact_mut(channels).zip(tokens - (past - kept)..) {
            to.copy_from_slice(new(token));
        }
    }

    /// Gives the keys of a token length 1, and its queries `1 / sqrt(key_dim)`.
    fn normalise(&self, channels: &mut [f32]) {
        let Shape { key_heads, key_dim, .. } = self.shape;
        for (index, head) in channels.chunks_exact_mut(key_dim).take(2 * key_heads).enumerate() {
            let length = (head.iter().map(|x| x * x).sum::<f32>() + L2_EPS).sqrt();
            let scale = if index < key_heads { 1.0 / (length * (key_dim as f32).sqrt()) } else { 1.0 / length };
            head.iter_mut().for_each(|x| *x *= scale);
        }
    }

    /// Advances the matrices, each by one thread. `tokens`: their inputs and convolved channels. `out`: `[value_heads, tokens, value_dim]`.
    fn recur(&self, (team, isa): (&Team, Isa), tokens: [&[f32]; 2], matrices: &mut [f32], out: &mut [f32]) {
        let Shape { value_heads, key_dim, value_dim, .. } = self.shape;
        let head_len = out.len() / value_heads;
        let mut heads: Vec<_> = matrices.chunks_exact_mut(key_dim * value_dim).zip(out.chunks_exact_mut(head_len)).collect();
        team.chunks(&mut heads, 1, ALONE_MAX / (head_len * key_dim), |head, own| {
            let (state, out) = &mut own[0];
            match &self.skip {
                Some(skip) => self.scan_head(isa, (head, skip[head]), tokens, [state, out]),
                None => self.delta_head(isa, head, tokens, [state, out]),
            }
        });
    }

    /// The delta rule of one head, and the gated norm of its output. `out`: `[tokens, value_dim]`.
    fn delta_head(&self, isa: Isa, head: usize, [inputs, convolved]: [&[f32]; 2], [state, out]: [&mut [f32]; 2]) {
        let Shape { key_heads, value_heads, key_dim, value_dim, .. } = self.shape;
        let (channels, values, mut scratch) = (self.shape.channels(), value_heads * value_dim, vec![0.0; value_dim]);
        let tokens = inputs.chunks_exact(channels + values + 2 * value_heads).zip(convolved.chunks_exact(channels));
        for ((input, convolved), out) in tokens.zip(out.chunks_exact_mut(value_dim)) {
            let key_head = if self.shape.tiled { head % key_heads } else { head / (value_heads / key_heads) };
            let query_key = [key_head, key_heads + key_head].map(|at| &convolved[at * key_dim..][..key_dim]);
            let [beta, rate] = [head, value_heads + head].map(|at| input[channels + values + at]);
            let gates = [(-self.rates[head] * softplus(rate + self.dt_bias[head])).exp(), 1.0 / (1.0 + (-beta).exp())];
            scratch.copy_from_slice(&convolved[channels - values + head * value_dim..][..value_dim]);
            delta::advance(isa, state, query_key, gates, [&mut scratch, out]);
            elementwise::norm(isa, self.norm.get(), out);
            scratch.copy_from_slice(&input[channels + head * value_dim..][..value_dim]);
            elementwise::swish(isa, 1.0, &mut scratch);
            out.iter_mut().zip(&scratch).for_each(|(out, gate)| *out *= gate);
        }
    }
}

pub(super) fn softplus(x: f32) -> f32 {
    x.max(0.0) + (-x.abs()).exp().ln_1p()
}
