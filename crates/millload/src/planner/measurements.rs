//! Reads timed steps for a fit: tables, reports of `millctl gpu-check`, and the recent steps of a running node.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use millrace_core::layout::{KvCacheDtype, KvDtype};
use millrace_files::table::{Row, Table};
use millrace_timing::{Model, Part, Precision, Sample, Shape, Work};
use serde::Deserialize;
use serde_json::Value;

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

/// Collects samples. Its fields stand in for what a source does not say.
pub struct Reader {
    model: Option<String>,
    weights: Precision,
    tensor: usize,
    pub kv_dtype: Option<KvCacheDtype>,
    /// Selects rows by their column `gpu`.
    pub gpu: Option<String>,
    shapes: BTreeMap<(String, Precision, usize, bool), Shape>,
    pub samples: Vec<Sample>,
}

/// A step of a JSON source: one prefill chunk beside some decodes.
#[derive(Deserialize)]
struct Step {
    prefill_chunk: u32,
    prefill_cached: u32,
    decodes: u32,
    decode_context: u32,
    ms: f64,
    model: Option<String>,
    weights: Option<String>,
    tp: Option<usize>,
}

fn alike(shape: &Shape, sequences: u32, tokens: u32, cached: f64) -> Work {
    let mut work = Work::default();
    match tokens {
        1 => work.decode(shape, cached, sequences.into()),
        _ => (0..sequences.min(4096)).for_each(|_| work.prefill(shape, cached, tokens.into(), true)),
    }
    work
}

fn mixed(shape: &Shape, [chunk, cached, decodes, context]: [u32; 4]) -> Work {
    let mut work = alike(shape, decodes, 1, context.into());
    if chunk > 0 {
        work.prefill(shape, cached.into(), chunk.into(), true);
    }
    work
}

/// The cell of an optional column.
pub fn cell<'a>(table: &Table, row: &'a Row<'_>, name: &str) -> Result<Option<&'a str>> {
    Ok(table.find(&[name])?.map(|column| row.text(column)))
}

pub fn count(table: &Table, row: &Row<'_>, name: &str) -> Result<u32> {
    Ok(row.count(table.column(&[name])?)?)
}

pub fn milliseconds(table: &Table, row: &Row<'_>, name: &str) -> Result<f64> {
    Ok(row.number_where(table.column(&[name])?, "a positive number of milliseconds", |ms| ms > 0.0 && ms < 1e12)?)
}

impl Reader {
    pub fn new(model: Option<String>, weights: Precision, tensor: usize) -> Self {
        Self { model, weights, tensor, kv_dtype: None, gpu: None, shapes: BTreeMap::new(), samples: Vec::new() }
    }

    pub fn read(&mut self, source: &str) -> Result<()> {
        let before = self.samples.len();
        if source.contains("://") {
            let url = format!("{}/steps", source.trim_end_matches('/').trim_end_matches("/steps"));
            let client = reqwest::blocking::Client::builder().timeout(HTTP_TIMEOUT).no_proxy().build()?;
            let report = client.get(&url).send().and_then(|response| response.error_for_status()?.json());
            self.read_json(&report.with_context(|| format!("{url}, which a node serves on its --health port"))?).context(url)?;
        } else if millrace_files::text::read(Path::new(source))?.trim_start().starts_with('{') {
            self.read_json(&millrace_files::json::read(Path::new(source))?).with_context(|| source.to_owned())?;
        } else {
            self.read_table(Path::new(source))?;
        }
        ensure!(
            self.samples.len() > before,
            "{source}: no measured steps{}",
            if self.gpu.is_some() { " of this --gpu" } else { "" }
        );
        Ok(())
    }

    /// Rows that say `fp8` are taken to have 8-bit KV too.
    fn shape(&mut self, model: Option<&str>, weights: Option<Precision>, tensor: Option<usize>) -> Result<Shape> {
        let model = model.or(self.model.as_deref()).context("which model was measured? Give --model")?;
        let kv_dtype =
            self.kv_dtype.unwrap_or(if weights == Some(Precision::Fp8) { KvCacheDtype::Fp8 } else { KvDtype::Bf16.into() });
        let key = (model.to_owned(), weights.unwrap_or(self.weights), tensor.unwrap_or(self.tensor), kv_dtype == KvCacheDtype::Fp8);
        if !self.shapes.contains_key(&key) {
            let shape = Shape::new(&Model::open(model, kv_dtype, 16)?.with_weights(key.1), key.2);
            self.shapes.insert(key.clone(), shape);
        }
        Ok(self.shapes[&key].clone())
    }

    fn read_json(&mut self, report: &Value) -> Result<()> {
        let steps = Vec::<Step>::deserialize(report.get("steps").context("no measured steps: there is no field `steps`")?)?;
        for step in steps {
            ensure!(step.ms > 0.0, "a step took {} ms", step.ms);
            // A report names its model by a path on another machine, so the flag wins.
            let model = step.model.filter(|_| self.model.is_none());
            let shape = self.shape(model.as_deref(), step.weights.as_deref().map(str::parse).transpose()?, step.tp)?;
            let work = mixed(&shape, [step.prefill_chunk, step.prefill_cached, step.decodes, step.decode_context]);
            self.samples.push(Sample::new(shape, work, Part::Step, step.ms * 1e3));
        }
        Ok(())
    }

    fn read_table(&mut self, path: &Path) -> Result<()> {
        let table = Table::open(path, &[&["ms", "prefill_ms"]])?;
        // Tables of attention alone have the columns of whole steps, so they come with those of the other two parts.
        let is_attention = path.file_stem().is_some_and(|stem| stem.to_string_lossy().to_lowercase().ends_with("attention"));
        let mut first_gpu = None;
        for row in table.rows() {
            let row = row?;
            match (cell(&table, &row, "gpu")?, &self.gpu) {
                (Some(gpu), Some(wanted)) if !gpu.eq_ignore_ascii_case(wanted) => continue,
                (Some(gpu), None) if first_gpu.get_or_insert_with(|| gpu.to_owned()) != gpu => {
                    bail!("{} has rows of {} and of {gpu}; choose with --gpu", path.display(), first_gpu.unwrap_or_default())
                }
                _ => {
                    self.read_row(&table, &row, is_attention).with_context(|| format!("{}: line {}", path.display(), row.line()))?
                }
            }
        }
        Ok(())
    }

    fn read_row(&mut self, table: &Table, row: &Row<'_>, is_attention: bool) -> Result<()> {
        let (count, has) = (|name| count(table, row, name), |name: &str| matches!(table.find(&[name]), Ok(Some(_))));
        let tensor = has("tp").then(|| count("tp")).transpose()?.map(|tensor| tensor as usize);
        let shape = self.shape(cell(table, row, "model")?, cell(table, row, "weights")?.map(str::parse).transpose()?, tensor)?;
        let mut add = |work, part, column| {
            self.samples.push(Sample::new(shape.clone(), work, part, milliseconds(table, row, column)? * 1e3));
            anyhow::Ok(())
        };
        if has("prefill_ms") {
            let (batch, input, output) = (count("batch")?, count("input_tokens")?, count("output_tokens")?);
            add(alike(&shape, batch, input, 0.0), Part::Step, "prefill_ms")?;
            add(alike(&shape, batch, 1, f64::from(input) + f64::from(output) / 2.0), Part::Step, "decode_step_ms")
        } else if has("step_tokens") {
            add(alike(&shape, count("step_tokens")?, 1, 0.0), Part::Dense, "ms")
        } else if has("sequences") {
            add(alike(&shape, count("sequences")?, 1, 0.0), Part::Head, "ms")
        } else {
            let step = [count("prefill_chunk")?, count("prefill_cached")?, count("decodes")?, count("decode_context")?];
            add(mixed(&shape, step), if is_attention { Part::Attention } else { Part::Step }, "ms")
        }
    }
}
