//! Times steps with all fast paths, and again without each one.
//!
//! It runs one layer of each kind, because a whole model may not fit without its quantised matmuls. So only the ratios mean something.

use std::time::Instant;

use millrace_c10d::memory::release_cached;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_types::engine::StepRow;
use millrace_types::layout::KvLayout;
use serde_json::{Value, json};

use super::speed::{Shape, llama_8b, median};
use super::{Outcome, Report, Target};
use crate::device::probe::{Loaded, Probe, VOCAB};
use crate::fast_paths::{FastPath, FastPaths};
use crate::forward::Forward;
use millrace_types::layout::Dtype;

const SHAPES: [Shape; 4] = [
    Shape { prefill: (2048, 0), decodes: 0, context: 0 },
    Shape { prefill: (128, 7936), decodes: 0, context: 0 },
    Shape { prefill: (0, 0), decodes: 1, context: 1024 },
    Shape { prefill: (0, 0), decodes: 64, context: 1024 },
];

/// A few layers, and the steps that they are timed with.
struct Bench<'a> {
    target: Target,
    /// `None` for random weights.
    checkpoint: Option<&'a Checkpoint>,
    excerpt: ModelSpec,
    layout: KvLayout,
    steps: Vec<(Shape, Vec<StepRow>)>,
    blocks: usize,
}

pub(super) fn measure(target: Target, own: Option<&Checkpoint>, report: &mut Report) -> Outcome {
    let bench = Bench::new(target, own);
    let (used, with_all) = bench.time(target.paths)?;
    let unused: Vec<String> = FastPaths::each().filter(|path| !used.contains(path)).map(|path| path.to_string()).collect();
    println!("fast paths against their fallbacks, on {} layers:", bench.excerpt.layers.len());
    report.facts["fast_paths"] = json!({"layers": bench.excerpt.layers.len(), "not_timed": unused});
    let mut timed = Vec::new();
    for path in used {
        let (_, without) = bench.time(target.paths.without(path))?;
        let steps = bench.steps.iter().zip(with_all.iter().zip(without));
        timed.extend(steps.map(|((shape, _), (ms, fallback_ms))| entry(path, *shape, [*ms, fallback_ms])));
        report.facts["fast_paths"]["steps"] = json!(timed);
    }
    if !unused.is_empty() {
        println!("not timed, because they are off or this model does not use them (see --model): {}", unused.join(", "));
    }
    Ok(())
}

/// Prints it too.
fn entry(path: FastPath, Shape { prefill: (new, cached), decodes, context }: Shape, [ms, fallback_ms]: [f64; 2]) -> Value {
    let path = path.to_string();
    println!(
        "{path:14} prefill {new:4} on {cached:5} cached, decode {decodes:3} at {context:4}: {ms:8.2} ms, {fallback_ms:8.2} ms without, {:5.2}x",
        fallback_ms / ms
    );
    json!({
        "path": path, "prefill_chunk": new, "prefill_cached": cached, "decodes": decodes, "decode_context": context,
        "ms": ms, "fallback_ms": fallback_ms,
    })
}

impl<'a> Bench<'a> {
    fn new(target: Target, checkpoint: Option<&'a Checkpoint>) -> Self {
        let (excerpt, layout) = match checkpoint {
            Some(checkpoint) => {
                let spec = checkpoint.spec();
                let probe = Probe { checkpoint, spec: &spec, settings: target.settings(Dtype::Bf16, 0) };
                let excerpt = probe.excerpt();
                let layout = probe.layout(&excerpt);
                (excerpt, layout)
            }
            None => {
                let (config, layout) = llama_8b(2);
                (ModelSpec::new(&config).excerpt(VOCAB), layout)
            }
        };
        let (mut steps, mut blocks) = (Vec::new(), 0);
        for shape in SHAPES.map(|shape| within(shape, excerpt.max_positions)) {
            let (rows, own) = shape.rows_in(layout, excerpt.vocab_size);
            steps.push((shape, rows));
            blocks = own.max(blocks);
        }
        Self { target, checkpoint, excerpt, layout, steps, blocks }
    }

    /// Those of `paths` that the layers take, and the milliseconds of each step.
    fn time(&self, paths: FastPaths) -> Outcome<(Vec<FastPath>, Vec<f64>)> {
        release_cached(self.target.device)?;
        let settings = self.target.settings(Dtype::Bf16, self.blocks);
        let mut loaded = Loaded::new(self.checkpoint, (&self.excerpt, self.layout), settings, paths)?;
        let mut once = |rows: &[StepRow]| -> Outcome<f64> {
            let begin = Instant::now();
            loaded.step(rows, false)?;
            Ok(begin.elapsed().as_secs_f64() * 1e3)
        };
        let times = self.steps.iter().map(|(_, rows)| median(|| once(rows))).collect::<Outcome<_>>()?;
        Ok((loaded.decoder.used().paths, times))
    }
}

/// Cut to a model of so many positions.
fn within(Shape { prefill: (new, cached), decodes, context }: Shape, positions: usize) -> Shape {
    let new = new.min(positions);
    Shape { prefill: (new, cached.min(positions - new)), decodes, context: context.min(positions - 1) }
}
