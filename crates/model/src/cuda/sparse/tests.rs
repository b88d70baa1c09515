//! The kernels on the mock driver against the definition, at published lengths and at odd ones. Entries that no token has are NaN.

use millrace_types::ids::Slot;

use super::*;
use crate::backend::Row;
use crate::cuda::{mocks, reference};
use crate::fast_paths::FastPaths;

const BLOCK_TOKENS: i64 = 16;
const SLOTS: i64 = 64;
/// The activations' type, and whether caches are in FP8.
const TYPES: [(Kind, bool); 3] = [(Kind::Float, false), (Kind::BFloat16, false), (Kind::BFloat16, true)];
const TOKENS: Cache = Cache { index: 0, ratio: 1 };
const RUNS: Cache = Cache { index: 1, ratio: 4 };

/// A pass over some sequences, in a layer with the caches [`TOKENS`] and [`RUNS`].
struct Case {
    kernels: SparseKernels,
    sequences: Sequences,
    kind: Kind,
    /// Of each cache and sequence: `[entries, dim]` in f32.
    entries: [Vec<Tensor>; 2],
    /// The sequence and the position of each token.
    tokens: Vec<(usize, i64)>,
}

/// Quarters, which every type holds exactly.
fn quarters(sides: &[i64], seed: u64) -> Tensor {
    (mocks::noise(sides, seed).to_kind(Kind::Float) * 4.0).round() / 4.0
}

impl Case {
    /// Each of `rows` is a sequence's cached and new tokens.
    fn new((kind, is_fp8): (Kind, bool), dim: i64, rows: &[(i64, i64)]) -> Self {
        let mut free = (0..SLOTS as u32).rev().map(Slot);
        let blocks = |(cached, new): &(i64, i64)| ((cached + new) as usize).div_ceil(BLOCK_TOKENS as usize);
        let tables: Vec<Vec<Slot>> = rows.iter().map(|row| free.by_ref().take(blocks(row)).collect()).collect();
        let nan = Tensor::full([SLOTS, 2, 1, BLOCK_TOKENS, dim], f64::NAN, (kind, Device::Cpu));
        let cells = if is_fp8 { nan.to_kind(Kind::Float8e4m3fn).view_dtype(Kind::Uint8) } else { nan };
        let view = |cache: Cache| cells.narrow(1, cache.index as i64, 1).narrow(3, 0, BLOCK_TOKENS / cache.ratio);
        let entries = [TOKENS, RUNS].map(|cache| {
            let each = BLOCK_TOKENS / cache.ratio;
            let fill = |((cached, new), table): (&(i64, i64), &Vec<Slot>)| {
                let count = (cached + new) / cache.ratio;
                let places = Vec::from_iter((0..count).map(|at| i64::from(table[(at / each) as usize].0) * each + at % each));
                let own = quarters(&[count + 1, dim], u64::from(table[0].0) * 2 + cache.index as u64).narrow(0, 0, count);
                if count > 0 {
                    reference::scatter(&view(cache), &own.to_kind(kind), &Tensor::from_slice(&places)).unwrap();
                }
                own
            };
            rows.iter().zip(&tables).map(fill).collect()
        });
        let ids = [0; 512];
        let step = rows.iter().zip(&tables).map(|((cached, new), table)| Row::of(&ids[..*new as usize], *cached as u32, table));
        let sequences = Sequences::of(&Vec::from_iter(step), BLOCK_TOKENS as usize, Some(0), Device::Cpu).unwrap();
        let element =
            if kind == Kind::Float { millrace_simd::element::Element::F32 } else { millrace_simd::element::Element::Bf16 };
        let kernels = SparseKernels {
            ops: SparseOps::open(0, element, is_fp8).unwrap(),
            caches: vec![[TOKENS, RUNS].map(|cache| DeviceCache::of_view(view(cache))).into()],
            top_k: None,
            flash: None,
            kind,
            device: Device::Cpu,
        };
        let tokens = rows.iter().enumerate().flat_map(|(index, (cached, new))| (*cached..cached + new).map(move |at| (index, at)));
        Self { kernels, sequences: sequences.with_kernel_tables().unwrap(), kind, entries, tokens: tokens.collect() }
    }

    /// Turns vLLM's stand-ins on.
    fn with_libraries(mut self) -> Self {
        let paths = FastPaths::ALL_ON_MOCK_DRIVER.with(FastPath::SparseTopK).with(FastPath::PagedFlash);
        self.kernels.top_k = Some(TopK::on(Device::Cpu, self.kind, paths).unwrap());
        self.kernels.flash = Some(PagedFlash::on(Device::Cpu, self.kind, paths).unwrap());
        self
    }

    fn check_choice(&self, keys: Cache, heads: i64, top_k: i64) {
        let (count, dim) = (self.tokens.len() as i64, self.entries[0][0].size()[1]);
        let (queries, weights) = (quarters(&[count, heads, dim], 1000), quarters(&[count, heads], 1001));
        let layer = self.kernels.of_layer(0, &self.sequences);
        let chosen = layer.best_entries(keys, [&queries.to_kind(self.kind), &weights], top_k).unwrap().to_kind(Kind::Int64);
        for (token, (sequence, position)) in (0..).zip(&self.tokens).filter(|(_, (_, at))| (at + 1) / keys.ratio > top_k) {
            let own = self.entries[keys.index][*sequence].narrow(0, 0, (position + 1) / keys.ratio);
            let scores = own.matmul(&queries.get(token).tr()).relu().matmul(&weights.get(token));
            let got = scores.index_select(0, &chosen.get(token)).sort(0, true).0;
            assert!(got.equal(&scores.topk(top_k, 0, true, true).0), "token {token} of {heads} heads of {dim} in {:?}", self.kind);
        }
    }

    /// A token's chosen groups are its last ones, of which every fifth is replaced by an index that it lacks.
    fn check_attention(&self, [heads, key_dim]: [i64; 2], seen: &Seen<'_>) {
        let queries = quarters(&[self.tokens.len() as i64, heads, key_dim], 1002) / 2.0;
        let (far, top_k) = (seen.far.unwrap(), seen.top_k.unwrap());
        let (mut chosen, mut wanted) = (Vec::new(), Vec::new());
        for (token, (sequence, position)) in (0..).zip(&self.tokens) {
            let (groups, first) =
                ((position + 1) / (far.ratio * seen.group), (self.sequences.first_position() as i64).min(*position));
            let own = (1..=top_k).map(|back| if back % 5 == 0 { [-1, groups, 1 << 30][back as usize % 3] } else { groups - back });
            chosen.extend(own.clone());
            let read: Vec<i64> =
                if groups > top_k { own.filter(|at| (0..groups).contains(at)).collect() } else { (0..groups).collect() };
            let indices = read.iter().flat_map(|group| group * seen.group..(group + 1) * seen.group);
            let indices = Vec::from_iter(indices.filter(|index| (index + 1) * far.ratio > first));
            let recent = match seen.recent {
                Some((_, Recent::Window(window))) => window.min(position + 1 - first),
                Some((_, Recent::Tail(run))) => (position + 1) % run,
                None => 0,
            };
            let of_far = self.entries[far.index][*sequence].index_select(0, &Tensor::from_slice(&indices));
            let entries = Tensor::cat(&[of_far, self.entries[0][*sequence].narrow(0, position + 1 - recent, recent)], 0);
            let scores = queries.get(token).matmul(&entries.narrow(1, 0, key_dim).tr());
            let all = Tensor::cat(&Vec::from_iter([scores].into_iter().chain(seen.sinks.map(|sinks| sinks.get(0)))), 1);
            let weights = all.softmax(1, Kind::Float).narrow(1, 0, entries.size()[0]);
            wanted.push(weights.matmul(&entries.slice(1, seen.values.start, seen.values.end, 1)));
        }
        let chosen = Tensor::from_slice(&chosen).view([-1, top_k]);
        let got = self.kernels.of_layer(0, &self.sequences).attend(&queries.to_kind(self.kind), seen, Some(&chosen)).unwrap();
        let worst = (got.to_kind(Kind::Float) - Tensor::stack(&wanted, 0)).abs().max().double_value(&[]);
        assert!(
            worst < if self.kind == Kind::Float { 1e-4 } else { 0.01 },
            "{heads} heads of {key_dim} in {:?}: {worst}",
            self.kind
        );
    }
}

fn latents(top_k: i64, rank: i64) -> Seen<'static> {
    Seen { recent: None, far: Some(TOKENS), group: 1, top_k: Some(top_k), values: 0..rank, sinks: None }
}

mod slow {
    use super::*;

    #[test]
    fn the_best_entries_are_chosen_at_published_and_odd_lengths() {
        let _lock = mocks::ops();
        for types in TYPES {
            Case::new(types, 128, &[(290, 3), (2, 1), (70, 1), (40, 2)]).check_choice(TOKENS, 64, 32);
        }
        Case::new(TYPES[1], 256, &[(600, 2), (9, 1)]).check_choice(RUNS, 4, 16);
        Case::new(TYPES[1], 20, &[(300, 1), (1, 1), (33, 1)]).check_choice(TOKENS, 11, 7);
        // More tokens than are scored at a time, and a second sequence within the tokens of one block.
        let long = Case::new(TYPES[0], 20, &[(5, 270), (50, 9)]);
        long.check_choice(RUNS, 3, 9);
        long.with_libraries().check_choice(RUNS, 3, 9);
    }

    #[test]
    fn attention_reads_latents_windows_sinks_and_groups_and_no_index_that_a_token_lacks() {
        let _lock = mocks::ops();
        let rows = [(150, 2), (0, 3), (41, 1)];
        for types in TYPES {
            Case::new(types, 576, &rows).check_attention([20, 576], &latents(70, 512));
        }
        let sinks = quarters(&[1, 8, 1], 7) * 4.0;
        let window = Some((TOKENS, Recent::Window(24)));
        let compressed = Seen { recent: window, far: Some(RUNS), sinks: Some(&sinks), ..latents(20, 512) };
        Case::new(TYPES[1], 512, &rows).check_attention([8, 512], &compressed);
        let grouped = Seen { recent: Some((TOKENS, Recent::Tail(4))), group: 4, values: 10..20, ..latents(11, 0) };
        Case::new(TYPES[0], 20, &rows).check_attention([3, 10], &grouped);
        // So many tokens that none is split.
        Case::new(TYPES[0], 20, &[(0, 140)]).check_attention([3, 10], &grouped);
    }

    #[test]
    fn flash_attention_gets_the_same_entries_as_pages_with_and_without_a_rotary_part() {
        let _lock = mocks::ops();
        let rows = [(300, 2), (0, 3), (41, 1)];
        let pooled = Seen { recent: Some((TOKENS, Recent::Tail(16))), group: 16, ..latents(9, 512) };
        for (dim, seen, first_position) in [(576, latents(150, 512), 1), (512, pooled, 0)] {
            let mut case = Case::new(TYPES[1], dim, &rows);
            case.sequences = case.sequences.seen_from(first_position);
            case.check_attention([4, dim], &seen);
            let case = case.with_libraries();
            assert!(case.kernels.uses_flash(0, &seen, dim));
            case.check_attention([4, dim], &seen);
        }
    }
}
