//! Reads timed steps for a fit: tables, reports of `millctl gpu-check`, and the recent steps of a running node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use millrace_files::escape::terminal;
use millrace_files::table::{Row, Table};
use millrace_timing::{Device, Model, Part, Precision, Sample, Shape, Work};
use millrace_types::layout::KvDtype;
use serde::Deserialize;
use serde_json::Value;

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Measurements of a similar GPU are within this factor of a prediction, on average.
const NEAR_FACTOR: f64 = 2.0;
/// The columns of each kind of table, and what its rows time.
const KINDS: [(Kind, &[&str]); 7] = [
    (Kind::Steps, &["prefill_chunk", "prefill_cached", "decodes", "decode_context", "ms"]),
    (Kind::Batches, &["input_tokens", "batch", "output_tokens", "prefill_ms", "decode_step_ms"]),
    (Kind::Dense, &["step_tokens", "ms"]),
    (Kind::Head, &["sequences", "ms"]),
    (Kind::Experts, &["expert_tokens", "ms"]),
    (Kind::Exchange, &["exchange_tokens", "busy_ranks", "ms"]),
    (Kind::Latent, &["batch", "query_tokens", "cached_tokens", "ms"]),
];

/// What a source times.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Steps,
    Batches,
    Dense,
    Head,
    Experts,
    Exchange,
    Latent,
    /// Has the columns of `Steps`.
    Attention,
}

/// The measurements of one file or node.
pub struct Source {
    pub name: String,
    pub kind: Kind,
    /// Its times were exported by a person, and so may have another unit.
    pub is_table: bool,
    pub samples: Vec<Sample>,
}

/// Reads sources. Its fields stand in for what a source does not say.
pub struct Reader<'a> {
    /// The device that the fit starts from.
    start: &'a Device,
    model: Option<String>,
    weights: Precision,
    tensor: usize,
    pub kv_dtype: Option<KvDtype>,
    /// Selects rows by their column `gpu`.
    pub gpu: Option<String>,
    /// Without `gpu`: the one GPU that all tables must name.
    first_gpu: Option<String>,
    shapes: BTreeMap<(String, Precision, usize, bool), Shape>,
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

/// One rank's part in a round whose tokens are divided evenly between the `busy` ones of all `ranks`.
fn in_round(shape: &Shape, tokens: u32, busy: usize, ranks: usize) -> Result<Work> {
    ensure!(tokens > 0, "a round has at least one token");
    ensure!((1..=ranks).contains(&busy), "busy_ranks is {busy}; expected 1 to {ranks}, the value of the column `dp`");
    let mut works = vec![Work::default(); ranks];
    for work in &mut works[..busy] {
        work.prefill(shape, 0.0, f64::from(tokens) / busy as f64, false);
    }
    Work::join(&mut works);
    Ok(works[0])
}

/// The cell of an optional column, unless it is empty.
pub fn cell<'a>(table: &Table, row: &'a Row<'_>, name: &str) -> Result<Option<&'a str>> {
    Ok(table.find(&[name])?.map(|column| row.text(column)).filter(|text| !text.is_empty()))
}

/// The column `tp`, if the row has it.
pub fn tensor_parallel_size(table: &Table, row: &Row<'_>) -> Result<Option<usize>> {
    ranks(table, row, "tp")
}

fn ranks(table: &Table, row: &Row<'_>, name: &str) -> Result<Option<usize>> {
    let valid = |size: f64| (1.0..=255.0).contains(&size) && size.fract() == 0.0;
    let size = |_| Ok(row.number_where(table.column(&[name])?, "a whole number from 1 to 255", valid)? as usize);
    cell(table, row, name)?.map(size).transpose()
}

/// Adds the file and line to an error that lacks them.
pub fn locate(error: anyhow::Error, path: &Path, row: &Row<'_>) -> anyhow::Error {
    if error.is::<millrace_files::Error>() { error } else { error.context(format!("{}: line {}", path.display(), row.line())) }
}

pub fn count(table: &Table, row: &Row<'_>, name: &str) -> Result<u32> {
    Ok(row.count(table.column(&[name])?)?)
}

pub fn milliseconds(table: &Table, row: &Row<'_>, name: &str) -> Result<f64> {
    Ok(row.number_where(table.column(&[name])?, "a positive number of milliseconds", |ms| ms > 0.0 && ms < 1e12)?)
}

impl Kind {
    /// The kind with the most matching columns; among equals, the one that lacks none.
    fn of(table: &Table, path: &Path) -> Result<Self> {
        let mut ranked = Vec::new();
        for (kind, columns) in KINDS {
            let found = columns.iter().map(|name| table.find(&[name])).collect::<Result<Vec<_>, _>>()?;
            let matching = found.iter().flatten().count();
            ranked.push(((matching, matching == columns.len()), kind, columns));
        }
        ranked.sort_by_key(|(rank, ..)| Reverse(*rank));
        let ((rank, kind, columns), (next_rank, other, _)) = (ranked[0], ranked[1]);
        columns.iter().try_for_each(|name| table.column(&[name]).map(drop))?;
        let (path, first, second) = (path.display(), kind.as_str(), other.as_str());
        ensure!(rank != next_rank, "{path}: has the columns of two kinds of table ({first}; {second}); remove those of one");
        Ok(kind)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Steps => "whole steps",
            Self::Batches => "static batches",
            Self::Dense => "all but attention and the LM head",
            Self::Head => "the LM head and sampling",
            Self::Attention => "attention only",
            Self::Experts => "one layer's routed experts",
            Self::Exchange => "one layer's exchange",
            Self::Latent => "one layer's MLA or sparse attention",
        }
    }
}

impl Source {
    /// The logarithm of each measured time over the one that `device` predicts.
    pub fn log_ratios(&self, device: &Device) -> Vec<f64> {
        self.samples.iter().map(|sample| (sample.us / sample.predicted_us(device)).ln()).collect()
    }

    /// Whether a table of steps times them whole, or only their attention. Its name says which, unless its times fit the other.
    fn into_steps_or_attention(self, device: &Device) -> Self {
        let in_attention = |sample: &Sample| Sample::new(sample.shape.clone(), sample.work, Part::Attention, sample.us);
        let samples = self.samples.iter().map(in_attention).collect();
        let attention = Self { name: self.name.clone(), kind: Kind::Attention, is_table: true, samples };
        let stem = Path::new(&self.name).file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
        let [named, other] =
            if stem.contains("attention") || stem.contains("attn") { [attention, self] } else { [self, attention] };
        let factor = |source: &Self| {
            (source.log_ratios(device).iter().map(|log| log.abs()).sum::<f64>() / source.samples.len() as f64).exp()
        };
        if factor(&other) < NEAR_FACTOR && factor(&named) > NEAR_FACTOR.max(1.5 * factor(&other)) { other } else { named }
    }
}

impl<'a> Reader<'a> {
    pub fn new(start: &'a Device, model: Option<String>, weights: Precision, tensor: usize) -> Self {
        Self { start, model, weights, tensor, kv_dtype: None, gpu: None, first_gpu: None, shapes: BTreeMap::new() }
    }

    pub fn read(&mut self, name: &str) -> Result<Source> {
        let report = |samples| Source { name: name.into(), kind: Kind::Steps, is_table: false, samples };
        let source = if name.contains("://") {
            let url = format!("{}/steps", name.trim_end_matches('/').trim_end_matches("/steps"));
            let client = reqwest::blocking::ClientBuilder::from(millrace_http_client::builder());
            let client = client.timeout(HTTP_TIMEOUT).no_proxy().build()?;
            let steps = client.get(&url).send().and_then(|response| response.error_for_status()?.json());
            let steps = steps.with_context(|| format!("{url}, which a node serves on its --health port"))?;
            report(self.read_json(&steps).context(url)?)
        } else if millrace_files::text::read(Path::new(name))?.trim_start().starts_with('{') {
            report(self.read_json(&millrace_files::json::read(Path::new(name))?).with_context(|| name.to_owned())?)
        } else {
            self.read_table(name)?
        };
        ensure!(!source.samples.is_empty(), "{name}: no measured steps{}", if self.gpu.is_some() { " of this --gpu" } else { "" });
        Ok(if source.is_table && source.kind == Kind::Steps { source.into_steps_or_attention(self.start) } else { source })
    }

    /// Rows that say `fp8` are taken to have 8-bit KV too.
    fn shape(&mut self, model: Option<&str>, weights: Option<Precision>, tensor: Option<usize>) -> Result<Shape> {
        let model = model.or(self.model.as_deref()).context("which model was measured? Give --model")?;
        let kv_dtype = self.kv_dtype.unwrap_or(if weights == Some(Precision::Fp8) { KvDtype::Fp8 } else { KvDtype::Bf16 });
        let key = (model.to_owned(), weights.unwrap_or(self.weights), tensor.unwrap_or(self.tensor), kv_dtype == KvDtype::Fp8);
        if !self.shapes.contains_key(&key) {
            let shape = Shape::new(&Model::open(model, kv_dtype, 16)?.with_weights(key.1), key.2);
            self.shapes.insert(key.clone(), shape);
        }
        Ok(self.shapes[&key].clone())
    }

    fn read_json(&mut self, report: &Value) -> Result<Vec<Sample>> {
        let steps = Vec::<Step>::deserialize(report.get("steps").context("no measured steps: there is no field `steps`")?)?;
        let sample = |step: Step| {
            ensure!(step.ms > 0.0, "a step took {} ms", step.ms);
            // A report names its model by a path on another machine, so the flag wins.
            let model = step.model.filter(|_| self.model.is_none());
            let shape = self.shape(model.as_deref(), step.weights.as_deref().map(str::parse).transpose()?, step.tp)?;
            let work = mixed(&shape, [step.prefill_chunk, step.prefill_cached, step.decodes, step.decode_context]);
            Ok(Sample::new(shape, work, Part::Step, step.ms * 1e3))
        };
        steps.into_iter().map(sample).collect()
    }

    fn read_table(&mut self, name: &str) -> Result<Source> {
        let path = Path::new(name);
        let table = Table::open(path, &[&["ms", "prefill_ms"]])?;
        let (kind, mut samples) = (Kind::of(&table, path)?, Vec::new());
        for row in table.rows() {
            let row = row?;
            if self.is_of_gpu(&table, &row).map_err(|error| locate(error, path, &row))? {
                samples.extend(self.read_row(&table, &row, kind).map_err(|error| locate(error, path, &row))?);
            }
        }
        Ok(Source { name: name.into(), kind, is_table: true, samples })
    }

    fn is_of_gpu(&mut self, table: &Table, row: &Row<'_>) -> Result<bool> {
        let letters = |name: &str| name.to_lowercase().replace([' ', '-', '_'], "");
        match (cell(table, row, "gpu")?, &self.gpu) {
            (Some(gpu), Some(wanted)) => Ok(letters(gpu) == letters(wanted)),
            (Some(gpu), None) => {
                let first = self.first_gpu.get_or_insert_with(|| gpu.to_owned());
                let (is_same, first, gpu) = (letters(first) == letters(gpu), terminal(first), terminal(gpu));
                ensure!(is_same, "there are rows of {first} and of {gpu}; choose with --gpu");
                Ok(true)
            }
            (None, Some(_)) => match table.find(&["gpu"])? {
                Some(column) => Err(row.expected(column, "a name for --gpu to compare").into()),
                None => Ok(true),
            },
            (None, None) => Ok(true),
        }
    }

    fn read_row(&mut self, table: &Table, row: &Row<'_>, kind: Kind) -> Result<Vec<Sample>> {
        let count = |name| count(table, row, name);
        let weights = cell(table, row, "weights")?.map(str::parse).transpose()?;
        let shape = self.shape(cell(table, row, "model")?, weights, tensor_parallel_size(table, row)?)?;
        let data = ranks(table, row, "dp")?.unwrap_or(1);
        let shape = shape.with_data(data);
        let sample = |work, part, column| {
            ensure!(shape.has(part), "the table times {}, which this model lacks at a `dp` of {data}", kind.as_str());
            Ok(Sample::new(shape.clone(), work, part, milliseconds(table, row, column)? * 1e3))
        };
        Ok(match kind {
            Kind::Experts => vec![sample(in_round(&shape, count("expert_tokens")?, data, data)?, Part::Experts, "ms")?],
            Kind::Exchange => {
                let work = in_round(&shape, count("exchange_tokens")?, count("busy_ranks")? as usize, data)?;
                vec![sample(work, Part::Exchange, "ms")?]
            }
            Kind::Latent => {
                let work = alike(&shape, count("batch")?, count("query_tokens")?, count("cached_tokens")?.into());
                vec![sample(work, Part::LatentAttention, "ms")?]
            }
            Kind::Batches => {
                let (batch, input, output) = (count("batch")?, count("input_tokens")?, count("output_tokens")?);
                let decode = alike(&shape, batch, 1, f64::from(input) + f64::from(output) / 2.0);
                vec![
                    sample(alike(&shape, batch, input, 0.0), Part::Step, "prefill_ms")?,
                    sample(decode, Part::Step, "decode_step_ms")?,
                ]
            }
            Kind::Dense => vec![sample(alike(&shape, count("step_tokens")?, 1, 0.0), Part::Dense, "ms")?],
            Kind::Head => vec![sample(alike(&shape, count("sequences")?, 1, 0.0), Part::Head, "ms")?],
            Kind::Steps | Kind::Attention => {
                let step = [count("prefill_chunk")?, count("prefill_cached")?, count("decodes")?, count("decode_context")?];
                vec![sample(mixed(&shape, step), Part::Step, "ms")?]
            }
        })
    }
}
