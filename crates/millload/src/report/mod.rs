//! What a run leaves: a folder with `result.json` (figures), `requests.jsonl` (every request), `requests.csv` and `report.html`.

pub mod html;
pub mod svg;
pub mod text;

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use millrace_files::escape::{self, csv_text};
use millrace_files::json;
use serde::Serialize;

use super::plan::Plan;
use super::record::Record;
use super::served::Served;
use super::sessions::Sessions;
use super::summary::{Summary, VERSION, good};
use super::tenants::Tenants;
use super::transfers::Transfers;

/// The files of a folder of results.
pub const FILES: [&str; 4] = ["requests.jsonl", "requests.csv", "report.html", "result.json"];

/// Figures and requests of a run.
#[derive(Clone, Debug)]
pub struct Results {
    /// Figures.
    pub summary: Summary,
    /// Every request, by number.
    pub records: Vec<Record>,
}

/// Results with the figures that also need their plan.
#[derive(Debug)]
pub struct Report<'a> {
    pub(crate) results: &'a Results,
    pub(crate) served: Option<Served>,
    pub(crate) sessions: Option<Sessions>,
    pub(crate) transfers: Option<Transfers>,
    pub(crate) tenants: Option<Tenants>,
}

/// `result.json`.
#[derive(Serialize)]
struct Figures<'a> {
    #[serde(flatten)]
    summary: &'a Summary,
    #[serde(skip_serializing_if = "Option::is_none")]
    served: Option<&'a Served>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sessions: Option<&'a Sessions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kv_transfers: Option<&'a Transfers>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenants: Option<&'a Tenants>,
}

const CSV_HEAD: &str = "request,class,due_s,sent_s,ttft_ms,ttft_sent_ms,tpot_ms,gap_max_ms,e2e_ms,prompt_tokens,output_tokens,cached_tokens,outcome,good,connect_ms,front_us,gateway_us,queue_us,compute_us,prefill,decode,attempts,kv_bytes,transfer_us,exposed_us";

impl<'a> Report<'a> {
    /// `plan` must be the one that was run.
    #[must_use]
    pub fn new(results: &'a Results, plan: &Plan) -> Self {
        let about = &results.summary.about;
        let served = Some(Served::new(about, plan, &results.records));
        let transfers = Transfers::new(about, &results.records);
        let report = Self { results, served, sessions: Sessions::new(about, plan, &results.records), transfers, tenants: None };
        if plan.header.millload_plan == crate::mix::VERSION { report.with_tenants(plan) } else { report }
    }

    /// Adds the figures of each class as a tenant.
    #[must_use]
    pub fn with_tenants(self, plan: &Plan) -> Self {
        Self { tenants: Some(Tenants::new(&self.results.summary.about, plan, &self.results.records)), ..self }
    }

    /// For the terminal.
    #[must_use]
    pub fn text(&self) -> String {
        let mut parts = vec![text::report(&self.results.summary)];
        parts.extend(self.results.small_medians());
        parts.extend(self.tenants.as_ref().map(Tenants::text));
        parts.extend(self.transfers.as_ref().map(Transfers::text));
        parts.extend(self.served.as_ref().map(Served::text));
        parts.extend(self.sessions.as_ref().map(Sessions::text));
        parts.join("\n")
    }

    /// Writes the folder's files.
    ///
    /// # Errors
    /// What the system says.
    pub fn save(&self, dir: &Path) -> Result<()> {
        let write = || -> Result<()> {
            fs::create_dir_all(dir)?;
            let mut lines = BufWriter::new(File::create(dir.join("requests.jsonl"))?);
            for record in &self.results.records {
                serde_json::to_writer(&mut lines, record)?;
                lines.write_all(b"\n")?;
            }
            lines.flush()?;
            fs::write(dir.join("requests.csv"), self.results.csv())?;
            fs::write(dir.join("report.html"), html::render(self))?;
            let figures = Figures {
                summary: &self.results.summary,
                served: self.served.as_ref(),
                sessions: self.sessions.as_ref(),
                kv_transfers: self.transfers.as_ref(),
                tenants: self.tenants.as_ref(),
            };
            // Last: where it is, the rest is.
            fs::write(dir.join("result.json"), serde_json::to_string_pretty(&figures)? + "\n")?;
            Ok(())
        };
        write().with_context(|| dir.display().to_string())
    }
}

impl Results {
    /// A line for a trial that is too small to have percentiles in its table.
    fn small_medians(&self) -> Option<String> {
        let count = self.summary.times.get("e2e").filter(|times| times.p50().is_none())?.n;
        let completed = self.records.iter().filter(|record| self.summary.about.counts(record) && record.ok());
        let median = |time: fn(&Record) -> Option<f64>| {
            let mut values: Vec<f64> = completed.clone().filter_map(time).collect();
            values.sort_by(f64::total_cmp);
            text::ms(values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN))
        };

        let [ttft, tpot, e2e] = [median(Record::ttft_ms), median(Record::tpot_ms), median(|record| Some(record.e2e_ms()))];
        Some(format!("median of only {count} requests: TTFT {ttft}, TPOT {tpot}, E2E {e2e} ms\n"))
    }

    /// Reads a folder.
    ///
    /// # Errors
    /// Names the file that is wrong.
    pub fn load(dir: &Path) -> Result<Self> {
        let (summary, lines) = (dir.join("result.json"), dir.join("requests.jsonl"));
        let summary: Summary = json::read(&summary)?;
        ensure!(summary.millload_result == VERSION, "{}: version {}", dir.display(), summary.millload_result);
        let records = json::lines(&lines)?.map(|line| json::record(&lines, &line?)).collect::<Result<_, _>>()?;
        Ok(Self { summary, records })
    }

    /// One line for each request.
    #[must_use]
    pub fn csv(&self) -> String {
        let or_none = |value: Option<f64>| value.map_or(String::new(), |value| format!("{value:.3}"));
        let row = |r: &Record| {
            let about = &self.summary.about;
            let class = about.classes.get(usize::from(r.class)).map_or("", |class| class.name.as_str());
            let server = r.server.clone().unwrap_or_default();
            vec![
                r.i.to_string(),
                csv_text(class),
                format!("{:.6}", r.due_ns as f64 / 1e9),
                format!("{:.6}", r.sent_ns as f64 / 1e9),
                or_none(r.ttft_ms()),
                or_none(r.ttft_sent_ms()),
                or_none(r.tpot_ms()),
                format!("{:.3}", f64::from(r.gap_max_us) / 1e3),
                format!("{:.3}", r.e2e_ms()),
                r.prompt_tokens.to_string(),
                r.output_tokens.to_string(),
                r.cached_tokens.map_or(String::new(), |tokens| tokens.to_string()),
                csv_text(&r.outcome.word()),
                u8::from(good(r, &about.slo(r.class))).to_string(),
                format!("{:.3}", r.connect_ms()),
                server.front_us.to_string(),
                server.gateway_us.to_string(),
                server.queue_us.to_string(),
                server.compute_us.to_string(),
                csv_text(&server.prefill),
                csv_text(&server.decode),
                server.attempts.to_string(),
                server.moved_bytes.to_string(),
                server.transfer_us.to_string(),
                server.exposed_us.to_string(),
            ]
        };
        escape::csv(&Vec::from_iter(CSV_HEAD.split(',')), self.records.iter().map(row))
    }
}

#[cfg(test)]
mod tests {
    use super::super::summary::summarise;
    use super::super::summary::tests::known;
    use super::*;

    #[test]
    fn a_folder_is_read_as_it_was_written() {
        let (about, plan, records) = known(40);
        let results = Results { summary: summarise(about, &plan, &records), records };
        let dir = tempfile::tempdir().unwrap();
        Report::new(&results, &plan).save(dir.path()).unwrap();
        let again = Results::load(dir.path()).unwrap();
        assert!(again.records == results.records);
        assert_eq!(text::report(&again.summary), text::report(&results.summary));
        let csv = fs::read_to_string(dir.path().join("requests.csv")).unwrap();
        let columns: Vec<usize> = csv.lines().map(|line| line.split(',').count()).collect();
        assert!(columns.len() == 41 && columns.iter().all(|n| *n == columns[0]), "{columns:?}");
        let page = fs::read_to_string(dir.path().join("report.html")).unwrap();
        assert!(page.contains("<svg") && !page.contains("http://www.w3.org/1999/xhtml\" src") && !page.contains("<script src"));
        fs::write(dir.path().join("requests.jsonl"), "{\n").unwrap();
        assert!(Results::load(dir.path()).is_err());
    }
}
