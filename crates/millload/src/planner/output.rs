//! What the reports of both kinds of sizing share: tables and wording.

use std::fmt::Write;

use millload::plan::Slo;
use millload::report::html::table;
use millload::report::svg::bar;
use millrace_files::escape::terminal;
use millrace_files::units::duration;
use millrace_simulator::{Pool, Setup};
use serde_json::{Value, json};

use super::layouts::{Family, Mode, describe_ranks};
use super::pruning::Absent;

/// The width of the terminal's report. Only a command is longer, so that it can be copied.
const COLUMNS: usize = 100;

pub fn gib(bytes: u64) -> String {
    format!("{:.0} GiB", bytes as f64 / f64::from(1 << 30))
}

/// Such as `TTFT 2.0 s, TPOT 30 ms`.
pub fn describe_slo(slo: &Slo) -> String {
    let limits = [("TTFT", slo.ttft_ms), ("TPOT", slo.tpot_ms), ("E2E", slo.e2e_ms), ("max ITL", slo.gap_ms)];
    let limits: Vec<_> = limits.iter().filter_map(|(name, limit)| Some(format!("{name} {}", duration((*limit)?)))).collect();
    if limits.is_empty() { "the SLO of their class".into() } else { limits.join(", ") }
}

pub fn pool_json(base: &Setup, pool: Pool) -> Value {
    json!({
        "replicas": pool.replicas, "tensor_parallel_size": pool.parallel.tensor, "pipeline_parallel_size": pool.parallel.pipeline,
        "step_tokens": pool.step_tokens, "data_parallel_size": pool.parallel.data, "device": base.device_of(&pool).name,
    })
}

/// Sentences for the terminal. Each begins a line.
pub fn paragraph(sentences: impl IntoIterator<Item = String>) -> String {
    let options = textwrap::Options::new(COLUMNS).subsequent_indent("  ").word_splitter(textwrap::WordSplitter::NoHyphenation);
    sentences.into_iter().map(|sentence| textwrap::fill(&terminal(&sentence), &options) + "\n").collect()
}

/// Labels and then right-aligned columns. The first row has their titles. A label that leaves too little room gets a line of its own.
pub fn text_table(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let figures_width: usize = (1..rows[0].len()).map(|column| 2 + width(column)).sum();
    let label_width = width(0).min(COLUMNS.saturating_sub(figures_width));
    let mut out = String::new();
    for row in rows {
        let figures: String = (1..row.len()).map(|column| format!("  {:>1$}", row[column], width(column))).collect();
        let mut label = terminal(&row[0]).to_string();
        if label.chars().count() > label_width {
            let _ = writeln!(out, "{}", std::mem::take(&mut label));
        }
        let _ = writeln!(out, "{label:<label_width$}{figures}");
    }
    out
}

/// The names of `layouts`. Those that differ only in their token budget get it added.
pub fn layout_names(base: &Setup, layouts: &[Family]) -> Vec<String> {
    let name = |layout: &Family| {
        let is_twin =
            |other: &Family| other.name(base) == layout.name(base) && other.decode.step_tokens != layout.decode.step_tokens;
        let budget = format!(", steps of {}", layout.decode.step_tokens);
        layout.name(base) + if layouts.iter().any(is_twin) { &budget } else { "" }
    };
    layouts.iter().map(name).collect()
}

/// A line for each kind of GPU, if there are several. `best` describes the best layout that has only the GPU of this number.
pub fn best_by_gpu(base: &Setup, best: impl Fn(usize) -> Option<String>) -> Vec<String> {
    let kinds = base.kinds().enumerate().filter(|_| !base.other_devices.is_empty());
    kinds.map(|(at, device)| format!("Best on {}: {}", device.name, best(at).unwrap_or("no layout was found".into()))).collect()
}

/// Sentences about the parallel sizes that were skipped, or that lost to the layouts `found` in every mode.
pub fn left_out<'a>(base: &Setup, found: &[Family], absent: impl IntoIterator<Item = (&'a Family, &'a Absent)>) -> Vec<String> {
    let (mut lines, mut beaten) = (Vec::new(), Vec::new());
    for (family, absent) in absent {
        match absent {
            Absent::TooSlow(cause) => lines.push(format!("Skipped {cause}.")),
            Absent::Beaten if family.mode == Mode::Aggregated || family.prefill == family.decode => beaten.push(family.decode),
            Absent::Beaten | Absent::Fails => {}
        }
    }
    lines.sort();
    lines.dedup();

    beaten.sort_by_key(|pool| (pool.device, pool.parallel.data, pool.parallel.world()));
    let mut sizes = Vec::from_iter(beaten.iter().map(|pool| describe_ranks(base, pool)));
    sizes.dedup();
    sizes.retain(|size| found.iter().all(|layout| describe_ranks(base, &layout.decode) != *size));
    if !sizes.is_empty() {
        lines.push(format!("No better than these layouts: {}.", sizes.join(", ")));
    }
    lines
}

/// A card with a table. The first row has the columns' titles.
pub fn html_table(title: &str, rows: &[Vec<String>]) -> String {
    let mut out = String::new();
    table(&mut out, title, &Vec::from_iter(rows[0].iter().map(String::as_str)), &rows[1..]);
    out
}

/// A bar for each layout. Each entry has a name, a value and that value as text. The first is the answer.
pub fn cost_bars(entries: &[(String, f64, String)]) -> String {
    let most = entries.iter().map(|(_, value, _)| *value).fold(1e-9, f64::max);
    let row = |(at, (name, value, shown)): (usize, &(String, f64, String))| {
        bar(name, shown, [(if at == 0 { 0 } else { 7 }, value / most)])
    };
    entries.iter().enumerate().map(row).collect()
}
