//! What recurrent layers share on the CPU: their convolution, and their states in the KV pool.

use millrace_checkpoint::StateShape;
use millrace_checkpoint::spec::PageRun;
use millrace_kernels::KvSlab;
use millrace_simd::elementwise;
use millrace_simd::isa::Isa;
use millrace_simd::team::Team;

use crate::ModelError;
use crate::backend::recurrent::Segment;
use crate::backend::weights::{Conv, Recurrence};
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::{ALONE_MAX, Cpu};

/// What one kind of recurrent layer computes in its own way.
pub(super) trait Rule: Sync {
    /// Where the convolution's channels begin in a token's projection.
    fn first_channel(&self) -> usize;

    /// Changes a token's channels after the convolution.
    fn after_conv(&self, _channels: &mut [f32]) {}

    /// Advances the state of one head, token by token.
    fn advance(&self, isa: Isa, head: Head<'_>);
}

/// One head over the tokens of a segment.
pub(super) struct Head<'a> {
    pub(super) index: usize,
    /// The tokens' projections.
    pub(super) inputs: &'a [f32],
    /// `[tokens, channels]`.
    pub(super) convolved: &'a [f32],
    /// `[key_dim, value_dim]`.
    pub(super) state: &'a mut [f32],
    /// `[tokens, value_dim]`.
    pub(super) out: &'a mut [f32],
}

/// One recurrent layer's part of a pass.
pub(super) struct RecurrentStep<'a> {
    pub(super) tokens: usize,
    pub(super) states: States<'a>,
    pub(super) multiplier: &'a mut Multiplier,
    /// The first begins with the input projections of the tokens.
    pub(super) between: &'a mut Between,
    /// Becomes `[tokens, value_heads, value_dim]`.
    pub(super) out: &'a mut Vec<f32>,
}

/// Where a layer's states are.
#[derive(Clone, Copy)]
pub(crate) struct States<'a> {
    pub(crate) segments: &'a [Segment],
    pub(crate) slab: &'a KvSlab,
    pub(crate) layer: usize,
    /// The rank's runs of a page; `None` if it has the whole state.
    pub(crate) runs: Option<&'a [PageRun]>,
}

impl RecurrentStep<'_> {
    /// Advances the states by the step's tokens, whose projections have `width` numbers.
    pub(super) fn run(&mut self, width: usize, recurrence: &Recurrence<Cpu>, rule: &impl Rule) -> Result<(), ModelError> {
        let Self { tokens, states, multiplier, between: [inputs, convolved, by_head], out } = self;
        let (shape, tokens) = (&recurrence.shape, *tokens);
        let (team, isa, values) = (multiplier.products.team(), multiplier.products.isa(), shape.value_heads * shape.value_dim);
        out.resize(tokens * values, 0.0);
        for segment in states.segments {
            let (inputs, count) = (&inputs[segment.tokens.start * width..segment.tokens.end * width], segment.tokens.len());
            let (convolved, by_head) = (sized(convolved, count * shape.channels()), sized(by_head, count * values));
            let [matrix_len, history_len, _] = shape.state_lens();
            states.advance(segment, matrix_len + history_len, |state| {
                let (matrices, history) = state.split_at_mut(matrix_len);
                let tokens = Tokens { recurrence, rule, team, isa, inputs };
                tokens.convolve(history, convolved);
                tokens.recur(convolved, matrices, by_head);
            })?;
            for (index, head) in by_head.chunks_exact(shape.value_dim).enumerate() {
                let at = (segment.tokens.start + index % count) * values + index / count * shape.value_dim;
                out[at..at + shape.value_dim].copy_from_slice(head);
            }
        }
        Ok(())
    }
}

impl States<'_> {
    /// Has `update` take a state of `len` numbers from before a segment to after it, in the segment's page. A draft has a copy.
    pub(super) fn advance(&self, segment: &Segment, len: usize, update: impl FnOnce(&mut [f32])) -> Result<(), ModelError> {
        if let Some(runs) = self.runs {
            return self.advance_runs(segment, (len, runs), update);
        }
        let bytes = (len + 1) * size_of::<f32>();
        if segment.is_draft {
            let mut copy = bytemuck::cast_slice(&self.slab.read(segment.slot, self.layer)[..bytes]).to_vec();
            return advance_state(&mut copy, segment, update);
        }
        let mut page = self.slab.write(segment.slot, self.layer);
        match segment.from {
            None => page[..bytes].fill(0),
            Some(from) if from != segment.slot => page[..bytes].copy_from_slice(&self.slab.read(from, self.layer)[..bytes]),
            Some(_) => {}
        }
        advance_state(bytemuck::cast_slice_mut(&mut page[..bytes]), segment, update)
    }

    /// The same on a copy of the rank's runs, while other ranks work on theirs. One of them owns and checks the count of tokens.
    fn advance_runs(
        &self,
        segment: &Segment,
        (len, runs): (usize, &[PageRun]),
        update: impl FnOnce(&mut [f32]),
    ) -> Result<(), ModelError> {
        let owned = || runs.iter().filter(|run| run.owned).map(|run| (run.host.clone(), run.local..run.local + run.host.len()));
        let mut state = vec![0.0; len + 1];
        *state.last_mut().expect("a state ends with its count of tokens") = segment.positions.start as f32;
        if let Some(from) = segment.from {
            let (page, bytes) = (self.slab.read(from, self.layer), bytemuck::cast_slice_mut::<f32, u8>(&mut state));
            owned().for_each(|(host, local)| bytes[local].copy_from_slice(&page[host]));
        }
        advance_state(&mut state, segment, update)?;
        if segment.is_draft {
            return Ok(());
        }
        let (mut page, bytes) = (self.slab.write(segment.slot, self.layer), bytemuck::cast_slice::<f32, u8>(&state));
        owned().for_each(|(host, local)| page[host].copy_from_slice(&bytes[local]));
        Ok(())
    }
}

fn advance_state(state: &mut [f32], segment: &Segment, update: impl FnOnce(&mut [f32])) -> Result<(), ModelError> {
    let (seen, state) = state.split_last_mut().expect("a state ends with its count of tokens");
    // Unlike KV, a state cannot be rewound: computing a position twice would silently give another result.
    if *seen != segment.positions.start as f32 {
        let what = format!("starts at position {}, but its recurrent state is that of position {seen}", segment.positions.start);
        return Err(ModelError::Row { row: segment.row, what });
    }
    update(state);
    *seen = segment.positions.end as f32;
    Ok(())
}

/// The tokens of one segment.
struct Tokens<'a, R> {
    recurrence: &'a Recurrence<Cpu>,
    rule: &'a R,
    team: &'a Team,
    isa: Isa,
    /// Their projections.
    inputs: &'a [f32],
}

impl<R: Rule> Tokens<'_, R> {
    /// The causal convolution and its SiLU: `out`, `[tokens, channels]`. Advances `history`.
    fn convolve(&self, history: &mut [f32], out: &mut [f32]) {
        let Self { recurrence, rule, team, isa, inputs } = *self;
        let (channels, first) = (recurrence.conv.channels, rule.first_channel());
        let width = inputs.len() / (out.len() / channels);
        let new = |token: usize| &inputs[token * width + first..][..channels];
        recurrence.conv.apply(team, new, [history, out], |_, out| {
            elementwise::swish(isa, 1.0, out);
            rule.after_conv(out);
        });
    }

    /// Advances the matrices, each by one thread. `out`: `[value_heads, tokens, value_dim]`.
    fn recur(&self, convolved: &[f32], matrices: &mut [f32], out: &mut [f32]) {
        let Self { recurrence, rule, team, isa, inputs } = *self;
        let StateShape { value_heads, key_dim, value_dim, .. } = recurrence.shape;
        let head_len = out.len() / value_heads;
        let mut heads: Vec<_> = matrices.chunks_exact_mut(key_dim * value_dim).zip(out.chunks_exact_mut(head_len)).collect();
        team.chunks(&mut heads, 1, ALONE_MAX / (head_len * key_dim), |index, own| {
            let (state, out) = &mut own[0];
            rule.advance(isa, Head { index, inputs, convolved, state, out });
        });
    }
}

impl Conv<Cpu> {
    /// Fills `out`, `[tokens, channels]`, and advances `history`. `new` gives a token's input, and `finish` changes its output.
    pub(super) fn apply<'a>(
        &self,
        team: &Team,
        new: impl Fn(usize) -> &'a [f32] + Sync,
        [history, out]: [&mut [f32]; 2],
        finish: impl Fn(usize, &mut [f32]) + Sync,
    ) {
        let (channels, past, before) = (self.channels, self.taps - 1, &*history);
        let tokens = out.len() / channels;
        let input = |at: usize| if at < past { &before[at * channels..][..channels] } else { new(at - past) };
        team.chunks(out, channels, ALONE_MAX / channels, |token, out| {
            match &self.bias {
                Some(bias) => out.copy_from_slice(bias),
                None => out.fill(0.0),
            }
            for (tap, weights) in self.weights.chunks_exact(channels).enumerate() {
                out.iter_mut().zip(weights).zip(input(token + tap)).for_each(|((out, weight), x)| *out += weight * x);
            }
            finish(token, out);
        });
        let kept = past.saturating_sub(tokens);
        history.copy_within((past - kept) * channels.., 0);
        for (to, token) in history[kept * channels..].chunks_exact_mut(channels).zip(tokens - (past - kept)..) {
            to.copy_from_slice(new(token));
        }
    }
}

pub(super) fn softplus(x: f32) -> f32 {
    x.max(0.0) + (-x.abs()).exp().ln_1p()
}
