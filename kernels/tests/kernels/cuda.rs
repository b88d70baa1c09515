//! The text of the CUDA kernels, run on the processor as C++ behind `cuda/processor.h`: bit for bit against plain copies, and against the naive
//! attention in f64. And compiled by the real NVRTC.

#![allow(clippy::unwrap_used, unsafe_code, reason = "a failed unwrap is a failed test; compiled C++ is called")]

#[path = "../cuda/compile.rs"]
mod compile;

use std::any::Any;
use std::ffi::{CString, c_char, c_void};
use std::ops::Range;
use std::path::PathBuf;

use half::bf16;
use libloading::Library;
use millrace_kernels::cuda::{
    CellShape, DeltaShape, THREADS, attend_grid, attention_kernel, can_attend, context_numbers, draft_kernel, machine_code,
    open_library, ops_text, part_tokens, parts, text,
};
use millrace_simd::attention::DecodeShape;
use millrace_simd::element::Element;

/// Numbers in [-1, 1) from a counter.
struct Noise(u64);

impl Noise {
    fn next(&mut self) -> f32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 40) as f32) / (1u64 << 23) as f32 - 1.0
    }
}

fn shape(heads: usize, kv_heads: usize, head_dim: usize, block_tokens: usize, element: Element) -> DecodeShape {
    DecodeShape { heads, kv_heads, head_dim, latent: None, block_tokens, element, scale: 1.0 / (head_dim as f32).sqrt() }
}

/// `Launch` of `launches.h`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Launch {
    x: u32,
    y: u32,
    z: u32,
    threads: u32,
    backwards: u32,
}

fn launch(grid: [usize; 3], backwards: bool) -> Launch {
    let [x, y, z] = grid.map(|side| side as u32);
    Launch { x, y, z, threads: THREADS as u32, backwards: backwards.into() }
}

/// The kernels of one shape, compiled.
struct Kernels {
    compiled: Library,
    shape: DecodeShape,
    is_fp8: bool,
    _folder: tempfile::TempDir,
}

impl Kernels {
    fn new(shape: DecodeShape) -> Self {
        Self::with_cells(shape, false)
    }

    fn with_cells(shape: DecodeShape, is_fp8: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (source, library) = (folder.path().join("kernels.cpp"), folder.path().join("kernels.so"));
        let include = |file: &str| format!("#include \"{}\"\n", compile::beside().join(file).display());
        let whole = [include("processor.h"), CellShape::new(shape, is_fp8).text().unwrap(), include("launches.h")].concat();
        std::fs::write(&source, whole).unwrap();
        compile::compile(&source, &library, &[]);
        Self { compiled: unsafe { Library::new(&library) }.unwrap(), shape, is_fp8, _folder: folder }
    }

    /// Runs a kernel. The types of the arguments must be its own.
    fn run(&self, name: &str, how: Launch, args: &[&dyn Any]) {
        let name = CString::new(name).unwrap();
        let args: Vec<*const c_void> = args.iter().map(|arg| std::ptr::from_ref(*arg).cast()).collect();
        let known = unsafe {
            let run =
                self.compiled.get::<unsafe extern "C" fn(*const c_char, Launch, *const *const c_void) -> bool>(b"run").unwrap();
            run(name.as_ptr(), how, args.as_ptr())
        };
        assert!(known, "{name:?}");
    }
}

/// `count` random numbers.
fn random(element: Element, count: usize, noise: &mut Noise) -> Vec<u8> {
    match element {
        Element::F32 => (0..count).flat_map(|_| noise.next().to_le_bytes()).collect(),
        Element::Bf16 => (0..count).flat_map(|_| bf16::from_f32(noise.next()).to_le_bytes()).collect(),
        Element::Int8 => unreachable!("devices do not keep 8-bit cells"),
    }
}

/// Number `i` of these.
fn number(element: Element, bytes: &[u8], i: usize) -> f64 {
    match element {
        Element::F32 => f64::from(f32::from_le_bytes(bytes[4 * i..4 * i + 4].try_into().unwrap())),
        Element::Bf16 => bf16::from_le_bytes(bytes[2 * i..2 * i + 2].try_into().unwrap()).to_f64(),
        Element::Int8 => unreachable!("devices do not keep 8-bit cells"),
    }
}

/// Cells of several layers with random numbers; a block's slot is not its number.
struct Cells {
    shape: DecodeShape,
    layers: usize,
    slots: usize,
    bytes: Vec<u8>,
}

impl Cells {
    fn new(shape: DecodeShape, layers: usize, slots: usize, noise: &mut Noise) -> Self {
        let numbers = layers * slots * shape.cell_bytes() / shape.element.vector_bytes(1);
        Self { shape, layers, slots, bytes: random(shape.element, numbers, noise) }
    }

    /// Replaces bf16 numbers with random FP8 numbers below 1, subnormal ones included, and returns their codes.
    fn fill_with_fp8(&mut self, noise: &mut Noise) -> Vec<u8> {
        let mut codes = Vec::new();
        for place in self.bytes.chunks_mut(2) {
            let random = noise.next();
            let code = (random.abs() * 55.0) as u8;
            let (exponent, fraction) = (i32::from(code >> 3), code & 7);
            let size = f32::from(if exponent == 0 { fraction } else { 8 + fraction }) * 2f32.powi(exponent.max(1) - 10);
            place.copy_from_slice(&bf16::from_f32(size.copysign(random)).to_le_bytes());
            codes.push(code | u8::from(random < 0.0) << 7);
        }
        codes
    }

    fn slot_bytes(&self) -> u64 {
        (self.layers * self.shape.cell_bytes()) as u64
    }

    fn parts(&self) -> usize {
        if self.shape.latent.is_some() { 1 } else { 2 }
    }

    /// Bytes of a run: of one vector of one token.
    fn run(&self) -> usize {
        self.shape.element.vector_bytes(self.shape.head_dim)
    }

    /// Where run `run` of a place lies.
    fn at(&self, layer: usize, slot: usize, run: usize, offset: usize) -> Range<usize> {
        let cell = (slot * self.layers + layer) * self.shape.cell_bytes();
        let begin = cell + (run * self.shape.block_tokens + offset) * self.run();
        begin..begin + self.run()
    }

    fn layer(&self, layer: usize) -> *const u8 {
        self.bytes[layer * self.shape.cell_bytes()..].as_ptr()
    }

    fn layer_mut(&mut self, layer: usize) -> *mut u8 {
        self.bytes[layer * self.shape.cell_bytes()..].as_mut_ptr()
    }

    /// Attention of one query head over positions of a sequence.
    fn attend(&self, layer: usize, table: &[u32], query: &[f64], kv_head: usize, context: Range<usize>) -> Vec<f64> {
        let block = self.shape.block_tokens;
        let of = |part: usize, token: usize, i: usize| {
            let at = self.at(layer, table[token / block] as usize, part * self.shape.kv_heads + kv_head, token % block);
            number(self.shape.element, &self.bytes[at], i)
        };
        let dot = |token| query.iter().enumerate().map(|(i, q)| q * of(0, token, i)).sum::<f64>();
        let scores: Vec<f64> = context.clone().map(|token| dot(token) * f64::from(self.shape.scale)).collect();
        let largest = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let weights: Vec<f64> = scores.iter().map(|score| (score - largest).exp()).collect();
        let total: f64 = weights.iter().sum();
        let value =
            |i| weights.iter().zip(context.clone()).map(|(w, token)| w * of(self.parts() - 1, token, i)).sum::<f64>() / total;
        (0..self.shape.value_dim()).map(value).collect()
    }
}

/// Slots of `blocks` blocks, none in its place.
fn table(blocks: usize, slots: usize, from: usize) -> Vec<u32> {
    (0..blocks).map(|block| ((block * 7 + from * 3 + 1) % slots) as u32).collect()
}

/// Shapes for copies: units of 16, 4 and 2 bytes, and a latent.
fn copied_shapes() -> Vec<DecodeShape> {
    let latent = DecodeShape { latent: Some(16), ..shape(4, 1, 24, 16, Element::Bf16) };
    vec![shape(4, 2, 64, 16, Element::Bf16), shape(3, 3, 6, 16, Element::Bf16), shape(2, 1, 5, 32, Element::Bf16), latent]
}

/// What `split` makes of head `head` of a token's product: normed, then turned, where the model does that.
fn split_head(
    shape: &DecodeShape,
    product: &[f64],
    head: usize,
    norms: Option<&[f32]>,
    angles: Option<(&[f32], &[f32])>,
) -> Vec<f64> {
    let (dim, half) = (shape.head_dim, shape.head_dim / 2);
    let mut x = product[head * dim..][..dim].to_vec();
    if head >= shape.heads + shape.kv_heads {
        return x;
    }
    if let Some(norms) = norms {
        let scale = (x.iter().map(|x| x * x).sum::<f64>() / dim as f64 + 0.25).sqrt().recip();
        let weights = &norms[if head < shape.heads { 0 } else { dim }..];
        x.iter_mut().zip(weights).for_each(|(x, weight)| *x *= scale * f64::from(*weight));
    }
    if let Some((cosines, sines)) = angles {
        for i in 0..half {
            let (low, high, cosine, sine) = (x[i], x[i + half], f64::from(cosines[i]), f64::from(sines[i]));
            (x[i], x[i + half]) = (low * cosine - high * sine, high * cosine + low * sine);
        }
    }
    x
}

/// Attention of tokens with these contexts, all in one launch, `parts_of` long parts where one is given; compared with the naive one.
fn check_attention(kernels: &Kernels, contexts: &[Range<usize>], part_of: Option<usize>, noise: &mut Noise) {
    let runs = Vec::from_iter(contexts.iter().map(|context| (context.clone(), 1)));
    check_runs(kernels, attention_kernel(&kernels.shape).unwrap(), &runs, part_of, noise);
}

/// Each run is the context of its last token, and the number of its tokens.
fn check_runs(kernels: &Kernels, kernel: &str, runs: &[(Range<usize>, usize)], part_of: Option<usize>, noise: &mut Noise) {
    let shape = kernels.shape;
    let (mut contexts, mut sequences, mut numbers, mut parts_max) = (Vec::new(), Vec::new(), Vec::new(), 0);
    for (sequence, (last, tokens)) in runs.iter().enumerate() {
        let (run, length) = (contexts.len()..contexts.len() + tokens, part_of.unwrap_or_else(|| part_tokens(last.len())));
        for end in last.end + 1 - tokens..=last.end {
            numbers.extend(context_numbers(last.start..end, length, run.clone()));
            contexts.push(last.start..end);
            sequences.push(sequence);
        }
        parts_max = parts_max.max(part_of.map_or_else(|| parts(last.len()), |of| last.len().div_ceil(of)));
    }

    let longest = contexts.iter().map(|context| context.end).max().unwrap();
    let blocks = longest.div_ceil(shape.block_tokens);
    let mut cells = Cells::new(shape, 2, blocks * 2 + 5, noise);
    let codes = kernels.is_fp8.then(|| cells.fill_with_fp8(noise));
    let (layer, slot_bytes) = match &codes {
        Some(codes) => (codes[shape.cell_bytes() / 2..].as_ptr(), cells.slot_bytes() / 2),
        None => (cells.layer(1), cells.slot_bytes()),
    };
    let tables: Vec<u32> = sequences.iter().flat_map(|sequence| table(blocks, cells.slots, *sequence)).collect();
    let width = shape.heads * shape.head_dim;
    let queries = random(shape.element, contexts.len() * width, noise);
    let mut bits: Vec<Vec<u8>> = Vec::new();
    for backwards in [false, true] {
        // What no block writes is not read either.
        let mut left = vec![f32::NAN; contexts.len() * parts_max * shape.part_numbers()];
        let mut out = vec![0u8; contexts.len() * shape.element.vector_bytes(shape.heads * shape.value_dim())];
        let how = launch(attend_grid(&shape, parts_max, contexts.len()), backwards);
        let table_len = blocks as u32;
        let (from, seen, parts, to) = (queries.as_ptr(), numbers.as_ptr(), left.as_mut_ptr(), out.as_mut_ptr());
        let table = tables.as_ptr();
        kernels.run(kernel, how, &[&from, &layer, &slot_bytes, &table, &table_len, &seen, &shape.scale, &0f32, &parts]);
        let how = launch([shape.heads, contexts.len(), 1], backwards);
        kernels.run("merge", how, &[&parts, &(parts_max as u32), &seen, &std::ptr::null::<f32>(), &to]);
        bits.push(out);
    }
    assert!(bits[0] == bits[1], "{shape:?}: the order of threads shows");
    let room = if shape.element == Element::F32 { 2e-5 } else { 6e-3 };
    for (single, context) in contexts.iter().enumerate() {
        for head in 0..shape.heads {
            let first = single * width + head * shape.head_dim;
            let query: Vec<f64> = (first..first + shape.head_dim).map(|i| number(shape.element, &queries, i)).collect();
            let kv_head = head / (shape.heads / shape.kv_heads);
            let want = cells.attend(1, &tables[single * blocks..][..blocks], &query, kv_head, context.clone());
            for (i, want) in want.iter().enumerate() {
                let got = number(shape.element, &bits[0], (single * shape.heads + head) * shape.value_dim() + i);
                assert!((got - want).abs() < room, "{shape:?} {context:?} head {head} [{i}]: {got} {want}");
            }
        }
    }
}

#[test]
fn what_attend_is_not_for_is_said() {
    assert!(!can_attend(&shape(4, 2, 6, 16, Element::Bf16)));
    assert!(!can_attend(&shape(4, 2, 640, 16, Element::Bf16)));
    assert!(!can_attend(&DecodeShape { latent: Some(64), ..shape(4, 1, 80, 16, Element::Bf16) }));
    let latent = |dim, rank| attention_kernel(&DecodeShape { latent: Some(rank), ..shape(4, 1, dim, 16, Element::Bf16) });
    assert_eq!([latent(576, 512), latent(1088, 1024), latent(24, 12)], [Some("attend_latent"), None, None]);
    assert!(can_attend(&shape(32, 8, 128, 16, Element::Bf16)));
    assert_eq!((text(&shape(4, 2, 64, 16, Element::Int8)), can_attend(&shape(4, 2, 64, 16, Element::Int8))), (None, false));
    assert!(!text(&shape(4, 2, 6, 16, Element::F32)).unwrap().contains("attend("));
}

/// Loads NVRTC 13.2 from the directory `MILLRACE_NVRTC`, or from where `make setup-test` puts it.
fn load_nvrtc() {
    let fetched = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache/millrace/nvrtc-13.2/lib");
    let directory = std::env::var_os("MILLRACE_NVRTC").filter(|path| !path.is_empty()).map_or_else(fetched, PathBuf::from);
    for name in ["libnvrtc-builtins.so.13.2", "libnvrtc.so.13"] {
        open_library(&directory.join(name)).unwrap_or_else(|error| panic!("{error}; `make setup-test` fetches NVRTC"));
    }
}

/// Each kernel has a section of its own.
fn has_kernel(code: &[u8], kernel: &str) -> bool {
    let section = format!(".text.{kernel}\0");
    code.windows(section.len()).any(|window| window == section.as_bytes())
}

mod slow {
    use super::*;

    #[test]
    fn paged_attention_agrees_with_the_naive_one() {
        let mut noise = Noise(3);
        let shapes = [
            (4, 1, 64, 16),
            (2, 2, 128, 16),
            (10, 1, 64, 32),
            (3, 1, 128, 128),
            (4, 2, 16, 16),
            (2, 1, 80, 16),
            (3, 1, 256, 16),
            (6, 1, 512, 16),
        ];
        for (heads, kv_heads, head_dim, block) in shapes {
            for element in [Element::Bf16, Element::F32] {
                let kernels = Kernels::new(shape(heads, kv_heads, head_dim, block, element));
                // Alone, whole blocks and not, one block of threads and several.
                check_attention(&kernels, &[0..1, 0..16, 0..17, 0..127, 0..150], None, &mut noise);
                // A window begins within a block; parts of other lengths, the last of one token.
                check_attention(&kernels, &[5..6, 30..75, 0..61, 13..141], Some(30), &mut noise);
            }
        }
    }

    /// NVRTC needs no device.
    #[test]
    fn nvrtc_compiles_the_text() {
        load_nvrtc();
        let latent = DecodeShape { latent: Some(512), ..shape(16, 1, 576, 16, Element::Bf16) };
        for shape in
            [shape(32, 8, 128, 16, Element::Bf16), shape(9, 3, 64, 16, Element::F32), shape(8, 8, 80, 32, Element::Bf16), latent]
        {
            for capability in [(8, 0), (9, 0)] {
                let code = machine_code(&text(&shape).unwrap(), capability);
                let code = code.unwrap_or_else(|error| panic!("{shape:?} for {capability:?}: {error}"));
                assert!(code.starts_with(b"\x7fELF"), "{shape:?} for {capability:?}");
                for name in ["scatter", "split", "gather", "spill", "merge", attention_kernel(&shape).unwrap()]
                    .into_iter()
                    .chain(draft_kernel(&shape))
                {
                    assert!(has_kernel(&code, name), "{name} of {shape:?} for {capability:?}");
                }
            }
        }
        for (element, capability) in [(Element::Bf16, (8, 9)), (Element::F32, (9, 0))] {
            let code = machine_code(&ops_text(element).unwrap(), capability).unwrap_or_else(|error| panic!("{element:?}: {error}"));
            assert!(
                ["sample", "expert_matvec", "add_norm", "gated_activation", "sinkhorn"].iter().all(|name| has_kernel(&code, name)),
                "{element:?}"
            );
            let code = machine_code(&DeltaShape::new([16, 32], [128, 128], 4, element).text().unwrap(), capability).unwrap();
            assert!(has_kernel(&code, "delta_conv") && has_kernel(&code, "delta_rule"), "{element:?}");
            let mut kimi = DeltaShape::new([64, 64], [128, 128], 4, element);
            (kimi.kimi, kimi.sigmoid_gate, kimi.decay_lower_bound) = (true, true, Some(-5.0));
            assert!(has_kernel(&machine_code(&kimi.text().unwrap(), capability).unwrap(), "delta_rule"), "{element:?}");
            let mut mamba = DeltaShape::new([8, 128], [128, 80], 4, element);
            mamba.mamba = true;
            let code = machine_code(&mamba.text().unwrap(), capability).unwrap();
            assert!(["delta_conv", "mamba_scan", "mamba_norm"].iter().all(|name| has_kernel(&code, name)), "{element:?}");
        }
        // The other cards: consumer Ampere, and both kinds of Blackwell.
        for capability in [(8, 6), (10, 0), (12, 0)] {
            let delta = DeltaShape::new([16, 32], [128, 128], 4, Element::Bf16).text();
            for text in [text(&shape(32, 8, 128, 16, Element::Bf16)), ops_text(Element::Bf16), delta] {
                let code = machine_code(&text.unwrap(), capability).unwrap_or_else(|error| panic!("{capability:?}: {error}"));
                assert!(code.starts_with(b"\x7fELF"), "{capability:?}");
            }
        }
        let refused = machine_code("__global__ void broken() { no_such_function(); }", (8, 0)).unwrap_err();
        assert!(refused.to_string().contains("no_such_function"), "{refused}");
    }

    #[test]
    fn scatter_and_gather_are_copies() {
        let mut noise = Noise(1);
        for shape in copied_shapes() {
            let kernels = Kernels::new(shape);
            let mut cells = Cells::new(shape, 3, 13, &mut noise);
            let (run, runs) = (cells.run(), cells.parts() * shape.kv_heads);
            let (tokens, extra) = (37, 3 * run);
            let rows: Vec<u8> = (0..tokens * (runs * run + extra)).map(|i| (i * 31 % 251) as u8).collect();
            let table = table(tokens.div_ceil(shape.block_tokens) + 1, 13, 2);
            let start = shape.block_tokens - 1;
            let place = |i: usize| {
                table[(start + i) / shape.block_tokens] * shape.block_tokens as u32 + ((start + i) % shape.block_tokens) as u32
            };
            let places: Vec<u32> = (0..tokens).map(place).collect();
            let mut want = Cells { bytes: cells.bytes.clone(), ..cells };
            for (token, place) in places.iter().enumerate() {
                for r in 0..runs {
                    let from = &rows[token * (runs * run + extra) + r * run..][..run];
                    let at = want.at(1, *place as usize / shape.block_tokens, r, *place as usize % shape.block_tokens);
                    want.bytes[at].copy_from_slice(from);
                }
            }
            let slot_bytes = cells.slot_bytes();
            for backwards in [false, true] {
                let how = launch([2, 1, 1], backwards);
                let (from, row_bytes, to) = (rows.as_ptr(), (runs * run + extra) as u64, cells.layer_mut(1));
                kernels.run("scatter", how, &[&from, &row_bytes, &places.as_ptr(), &(tokens as u32), &to, &slot_bytes]);
                assert!(cells.bytes == want.bytes, "{shape:?}");
                let end = start + tokens;
                let mut dense = vec![0xaau8; runs * end * run];
                let (from, to) = (cells.layer(1), dense.as_mut_ptr());
                kernels.run("gather", how, &[&from, &slot_bytes, &table.as_ptr(), &(end as u32), &to]);
                for (i, bytes) in dense.chunks_exact(run).enumerate() {
                    let (r, token) = (i / end, i % end);
                    let at = cells.at(1, table[token / shape.block_tokens] as usize, r, token % shape.block_tokens);
                    assert!(*bytes == cells.bytes[at], "{shape:?}: run {r} of token {token}");
                }
            }
        }
    }

    #[test]
    fn latent_attention_agrees_with_the_naive_one() {
        let mut noise = Noise(5);
        // DeepSeek's latent, and one that leaves lanes idle, with a last group of one head.
        let in_bf16 = [false, true].map(|is_fp8| [(9, 576, 512, Element::Bf16, is_fp8), (17, 40, 16, Element::Bf16, is_fp8)]);
        for (heads, dim, rank, element, is_fp8) in in_bf16.into_iter().flatten().chain([(5, 576, 512, Element::F32, false)]) {
            let kernels = Kernels::with_cells(DecodeShape { latent: Some(rank), ..shape(heads, 1, dim, 16, element) }, is_fp8);
            check_attention(&kernels, &[0..1, 0..17, 0..150], None, &mut noise);
            check_attention(&kernels, &[0..61, 0..30], Some(30), &mut noise);
        }
    }

    #[test]
    fn drafts_attend_together_as_they_would_alone() {
        let mut noise = Noise(7);
        let grouped = [(8, 2, 128), (7, 1, 80), (2, 2, 16), (3, 1, 256)]
            .map(|(heads, kv_heads, dim)| shape(heads, kv_heads, dim, 16, Element::Bf16));
        let latent = DecodeShape { latent: Some(512), ..shape(9, 1, 576, 16, Element::Bf16) };
        for (shape, is_fp8) in grouped.into_iter().chain([latent]).map(|shape| (shape, false)).chain([(grouped[0], true)]) {
            // A token alone, a run whose last tokens begin a part and a block, and one with more rows than a block of threads takes.
            let runs = [(0..9, 1), (3..66, 4), (0..45, 23), (0..2, 2)];
            check_runs(&Kernels::with_cells(shape, is_fp8), "attend_drafts", &runs, Some(61), &mut noise);
        }
    }

    #[test]
    fn a_spill_changes_its_spans_and_nothing_else() {
        let mut noise = Noise(2);
        for shape in copied_shapes() {
            let kernels = Kernels::new(shape);
            let cells = Cells::new(shape, 2, 9, &mut noise);
            let block = shape.block_tokens;
            let spans = [(8, 0, block), (3, 2, 1), (0, block - 3, 3), (5, 1, block - 2)];
            let flat: Vec<u32> = spans.iter().flat_map(|(slot, first, count)| [*slot, *first as u32, *count as u32]).collect();
            let homes: Vec<u32> = (0..9).map(|slot| (slot + 4) % 9).collect();
            for backwards in [false, true] {
                let mut host = Cells::new(shape, 2, 9, &mut noise);
                let mut want = host.bytes.clone();
                for &(slot, first, count) in &spans {
                    for (run, offset) in
                        (0..cells.parts() * shape.kv_heads).flat_map(|r| (first..first + count).map(move |o| (r, o)))
                    {
                        let [from, to] = [slot, homes[slot as usize]].map(|slot| cells.at(1, slot as usize, run, offset));
                        want[to].copy_from_slice(&cells.bytes[from]);
                    }
                }
                let (how, count) = (launch([3, 1, 1], backwards), spans.len() as u32);
                let (from, to, slot_bytes) = (cells.layer(1), host.layer_mut(1), cells.slot_bytes());
                kernels.run("spill", how, &[&from, &to, &slot_bytes, &flat.as_ptr(), &count, &homes.as_ptr()]);
                assert!(host.bytes == want, "{shape:?}");
            }
        }
    }

    #[test]
    fn a_product_is_split_into_queries_and_cells() {
        let mut noise = Noise(4);
        for (shape, normed, turned) in [
            (shape(4, 2, 64, 16, Element::Bf16), false, true),
            (shape(6, 2, 128, 16, Element::F32), true, true),
            (shape(3, 3, 6, 16, Element::F32), true, false),
            (shape(2, 1, 5, 32, Element::Bf16), false, false),
        ] {
            let kernels = Kernels::new(shape);
            let (tokens, all, dim, half) = (9, shape.heads + 2 * shape.kv_heads, shape.head_dim, shape.head_dim / 2);
            let product = random(shape.element, tokens * all * dim, &mut noise);
            let mut numbers = |count: usize| (0..count).map(|_| noise.next()).collect::<Vec<f32>>();
            let (norms, cosines, sines) = (numbers(2 * dim), numbers(tokens * half), numbers(tokens * half));
            let places: Vec<u32> =
                (0..tokens as u32).map(|token| (token * 5 + 3) % 7 * shape.block_tokens as u32 + token).collect();
            let before = Cells::new(shape, 2, 7, &mut noise);
            for backwards in [false, true] {
                let mut cells = Cells { bytes: before.bytes.clone(), ..before };
                let mut queries = vec![0xaau8; shape.element.vector_bytes(tokens * shape.heads * dim)];
                let if_set = |set: bool, numbers: &[f32]| if set { numbers.as_ptr() } else { std::ptr::null() };
                let args: [&dyn Any; 10] = [
                    &product.as_ptr(),
                    &if_set(normed, &norms),
                    &0.25f32,
                    &if_set(turned, &cosines),
                    &if_set(turned, &sines),
                    &places.as_ptr(),
                    &(tokens as u32),
                    &cells.layer_mut(1),
                    &before.slot_bytes(),
                    &queries.as_mut_ptr(),
                ];
                kernels.run("split", launch([2, 1, 1], backwards), &args);
                // What is not a new key or value stays as it was.
                let mut rest = before.bytes.clone();
                let room = if shape.element == Element::F32 { 1e-5 } else { 8e-3 };
                for (token, place) in places.iter().enumerate() {
                    let own: Vec<f64> = (0..all * dim).map(|i| number(shape.element, &product, token * all * dim + i)).collect();
                    let angles = turned.then(|| (&cosines[token * half..], &sines[token * half..]));
                    for head in 0..all {
                        let want = split_head(&shape, &own, head, normed.then_some(&norms), angles);
                        let got = match head.checked_sub(shape.heads) {
                            None => &queries[shape.element.vector_bytes((token * shape.heads + head) * dim)..],
                            Some(run) => {
                                let (slot, offset) = (*place as usize / shape.block_tokens, *place as usize % shape.block_tokens);
                                let at = cells.at(1, slot, run, offset);
                                rest[at.clone()].copy_from_slice(&cells.bytes[at.clone()]);
                                &cells.bytes[at]
                            }
                        };
                        for (i, want) in want.iter().enumerate() {
                            let got = number(shape.element, got, i);
                            assert!((got - want).abs() < room, "{shape:?} token {token} head {head} [{i}]: {got} {want}");
                        }
                    }
                }
                assert!(cells.bytes == rest, "{shape:?}: a cell's other tokens changed");
            }
        }
    }
}
