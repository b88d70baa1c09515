//! What the reports of both kinds of sizing share: their files, tables and wording.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use millload::plan::Slo;
use millload::report::svg::escape;
use millrace_simulator::{Pool, Setup};
use serde_json::{Value, json};

/// The contents of the output folder.
pub struct Files {
    /// `None` if no layout was found.
    pub values: Option<String>,
    pub page: String,
    pub json: Value,
}

impl Files {
    pub fn save(&self, dir: &Path) -> Result<()> {
        let write = || -> std::io::Result<()> {
            std::fs::create_dir_all(dir)?;
            match &self.values {
                Some(values) => std::fs::write(dir.join("values.yaml"), values)?,
                // Those of an earlier search would look like this one's.
                None if dir.join("size.json").exists() => _ = std::fs::remove_file(dir.join("values.yaml")),
                None => {}
            }
            std::fs::write(dir.join("size.html"), &self.page)?;
            std::fs::write(dir.join("size.json"), format!("{:#}\n", self.json))
        };
        write().with_context(|| dir.display().to_string())
    }
}

pub fn gib(bytes: u64) -> String {
    format!("{:.0} GiB", bytes as f64 / f64::from(1 << 30))
}

/// Such as `TTFT 2000 ms, TPOT 30 ms`.
pub fn describe_slo(slo: &Slo) -> String {
    let limits = [("TTFT", slo.ttft_ms), ("TPOT", slo.tpot_ms), ("E2E", slo.e2e_ms), ("max ITL", slo.gap_ms)];
    let limits: Vec<_> = limits.iter().filter_map(|(name, limit)| Some(format!("{name} {} ms", (*limit)?))).collect();
    if limits.is_empty() { "the SLO of their class".into() } else { limits.join(", ") }
}

pub fn pool_json(base: &Setup, pool: Pool) -> Value {
    json!({
        "replicas": pool.replicas, "tensor_parallel_size": pool.parallel.tensor, "pipeline_parallel_size": pool.parallel.pipeline,
        "step_tokens": pool.step_tokens, "data_parallel_size": pool.parallel.data, "device": base.device_of(&pool).name,
    })
}

/// Right-aligned columns. The first row has their titles.
pub fn text_table(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let mut out = String::new();
    for row in rows {
        let cells: Vec<String> = row.iter().enumerate().map(|(column, cell)| format!("{cell:>0$}", width(column))).collect();
        let _ = writeln!(out, "{}", cells.join("  "));
    }
    out
}

/// A card with a table. The first row has the columns' titles.
pub fn html_table(title: &str, rows: &[Vec<String>]) -> String {
    let mut out = format!("<div class=\"card wide\"><h2>{}</h2><table>", escape(title));
    for (at, row) in rows.iter().enumerate() {
        let tag = if at == 0 { "th" } else { "td" };
        out.push_str("<tr>");
        for cell in row {
            let _ = write!(out, "<{tag}>{}</{tag}>", escape(cell));
        }
        out.push_str("</tr>");
    }
    out + "</table></div>"
}
