//! The experiment of the lectures on KV caches: GPT-2 writes the same tokens with and without a cache, and the time is plotted.
//!
//! Without a cache every token computes all tokens before it anew: the time for n tokens grows with the square of n. With one it computes itself
//! alone, and reads: the time grows with n. `make cached` fetches GPT-2 and runs this.

use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;
use millrace_checkpoint::Checkpoint;
use millrace_model::{Compute, ModelEngine, Settings, bench};
use millrace_options::Switch;
use millrace_types::engine::{Engine, StepInput};
use millrace_types::ids::TokenId;
use millrace_types::layout::Dtype;
use tch::Device;

type Failure = Box<dyn std::error::Error>;

const BLOCK_TOKENS: u16 = 16;
/// Rows of the table that is printed.
const LINES: usize = 8;

/// GPT-2 with and without a KV cache.
#[derive(Parser)]
struct Args {
    /// Model directory or GGUF file
    #[arg(long)]
    model: PathBuf,
    /// What the model reads before it writes
    #[arg(long, default_value = "The old mill by the river")]
    prompt: String,
    /// Tokens to write
    #[arg(long, default_value_t = 256)]
    tokens: usize,
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Where to put the plot
    #[arg(long)]
    svg: Option<PathBuf>,
}

/// Runs both ways, prints the times, and plots them.
fn main() -> Result<(), Failure> {
    let args = Args::parse();
    let checkpoint = Checkpoint::open(&args.model)?;
    let text = checkpoint.text.as_ref().ok_or("the model has no tokenizer")?;
    let prompt = text.encode(&args.prompt)?;
    let tokens = args.tokens.min(checkpoint.config.max_positions.saturating_sub(prompt.len()));
    if prompt.is_empty() || tokens < LINES {
        return Err(format!("the experiment needs a prompt, and at least {LINES} tokens after it").into());
    }
    let slots = (prompt.len() + tokens).div_ceil(BLOCK_TOKENS.into());
    let compute = Compute { switch: Switch::Never, ..Compute::fixed(args.threads) };
    let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots, block_tokens: BLOCK_TOKENS, compute };
    let mut engine = ModelEngine::load(&checkpoint, settings)?;
    let (cached_ids, cached) = write(&mut engine, &prompt, tokens, true)?;
    let (ids, without) = write(&mut engine, &prompt, tokens, false)?;
    if ids != cached_ids {
        return Err("both ways must write the same tokens".into());
    }
    println!("both ways write: {}{}\n", args.prompt, text.decode(&ids, true)?);
    println!("tokens  without cache, s  with cache, s  ratio");
    for line in 1..=LINES {
        let at = tokens * line / LINES;
        let (slow, fast) = (without[at - 1], cached[at - 1]);
        println!("{at:>6}  {slow:>16.2}  {fast:>13.2}  {:>5.1}", slow / fast);
    }
    println!("the time grows with n to the power of {:.2} without, {:.2} with", power(&without), power(&cached));
    if let Some(path) = &args.svg {
        std::fs::write(path, plot(&without, &cached))?;
        println!("plotted in {}", path.display());
    }
    Ok(())
}

/// Writes `tokens` tokens; gives them, and the seconds since the begin at which each was there.
fn write(engine: &mut ModelEngine, prompt: &[TokenId], tokens: usize, cached: bool) -> Result<(Vec<TokenId>, Vec<f64>), Failure> {
    let (mut all, mut seconds, mut computed) = (prompt.to_vec(), Vec::new(), 0);
    let begin = Instant::now();
    while seconds.len() < tokens {
        let start = if cached { computed } else { 0 };
        let row = bench::greedy_row(&all[start..], start, 0..engine.slab().slots());
        computed = all.len();
        let output = engine.execute(StepInput::new(vec![row]), &mut |_| ControlFlow::Continue(()))?;
        all.extend(output.rows[0].token.as_ref().map(|token| token.id));
        seconds.push(begin.elapsed().as_secs_f64());
    }
    Ok((all.split_off(prompt.len()), seconds))
}

/// The exponent of n in the time for n tokens, from the last half to the whole.
fn power(seconds: &[f64]) -> f64 {
    let (half, all) = (seconds[seconds.len() / 2 - 1], seconds[seconds.len() - 1]);
    (all / half).log2() / (seconds.len() as f64 / (seconds.len() / 2) as f64).log2()
}

/// Both curves over the number of tokens.
fn plot(without: &[f64], cached: &[f64]) -> String {
    let (width, height, left, top) = (640.0, 400.0, 60.0, 30.0);
    let most = without.iter().chain(cached).copied().fold(0.0, f64::max);
    let x = |index: usize| left + (width - left - 20.0) * (index + 1) as f64 / without.len() as f64;
    let y = |seconds: f64| height - 50.0 - (height - 50.0 - top) * seconds / most;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' font-family='sans-serif' font-size='13'>\n"
    );
    let mut add = |line: String| writeln!(svg, "{line}").expect("a string takes all");
    add("<rect width='100%' height='100%' fill='white'/>".into());
    for line in 0..=4 {
        let (share, at) = (f64::from(line) / 4.0, y(most * f64::from(line) / 4.0));
        add(format!("<line x1='{left}' x2='{:.0}' y1='{at:.0}' y2='{at:.0}' stroke='#ddd'/>", width - 20.0));
        add(format!("<text x='{:.0}' y='{:.0}' text-anchor='end'>{:.1} s</text>", left - 6.0, at + 4.0, most * share));
        let tokens = (without.len() as f64 * share).round();
        let across = left + (width - left - 20.0) * share;
        add(format!("<text x='{across:.0}' y='{:.0}' text-anchor='middle'>{tokens}</text>", height - 30.0));
    }
    add(format!("<text x='{:.0}' y='{:.0}' text-anchor='middle'>tokens written</text>", width / 2.0, height - 8.0));
    for (name, seconds, colour, row) in
        [("without a KV cache", without, "#c0392b", 0.0), ("with a KV cache", cached, "#2471a3", 20.0)]
    {
        let points: Vec<String> = seconds.iter().enumerate().map(|(i, &s)| format!("{:.1},{:.1}", x(i), y(s))).collect();
        add(format!("<polyline fill='none' stroke='{colour}' stroke-width='2' points='{}'/>", points.join(" ")));
        add(format!("<text x='{:.0}' y='{:.0}' fill='{colour}'>{name}</text>", left + 20.0, top + 15.0 + row));
    }
    svg + "</svg>\n"
}
