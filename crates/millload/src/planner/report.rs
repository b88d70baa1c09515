//! The report of `millload size`: text for the terminal, a page, JSON and Helm values. Both kinds of sizing fill it.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use millload::command::Verdict;
use millload::report::html::{card, document_head};
use millload::report::svg::escape;
use millrace_files::escape::terminal;
use millrace_simulator::Setup;
use serde_json::{Value, json};

use super::helm::Values;
use super::layouts::device_credits;
use super::output::{html_table, paragraph, text_table};

/// The names that [`Report::publish`] writes.
pub const FILES: [&str; 3] = ["values.yaml", "size.html", "size.json"];

/// The median error of the timing model's steps, rounded up (docs/benchmarks.md).
const STEP_ERROR: f64 = 0.15;
const TRUST: &str = "Against measured GPUs, the simulated TPOT had a median error of 8 to 14 %, and the TTFT under load of 40 to \
    102 %. So do not rely on a TTFT that is within a factor of two of its SLO.";

pub struct Report<'a> {
    pub base: &'a Setup,
    pub title: &'static str,
    pub question: String,
    pub answer: String,
    pub warnings: Vec<String>,
    /// Sentences about the layouts that are not in the table.
    pub left_out: Vec<String>,
    /// `None` if no layout meets the SLO.
    pub found: Option<Found<'a>>,
    /// The fields that depend on the kind of sizing.
    pub json: Value,
}

/// The recommended layout, and those that it was compared with. Tables have their titles in the first row.
pub struct Found<'a> {
    pub range: Option<Range>,
    pub costs: Vec<String>,
    pub details: Vec<String>,
    /// The columns that fit a terminal.
    pub short_table: Vec<Vec<String>>,
    pub table: Vec<Vec<String>>,
    /// What follows the table of layouts: in the terminal, and as cards of the page.
    pub sections: Vec<String>,
    pub cards: String,
    pub values: Values<'a>,
    /// What to run on a cluster that has these values.
    pub commands: Vec<String>,
}

/// The answer for the recommended kind of layout if the GPUs are faster or slower than simulated.
pub struct Range {
    /// Such as `GPUs`.
    unit: &'static str,
    faster: f64,
    /// `None` if no layout within the limits then meets the SLO.
    slower: Option<f64>,
}

impl Range {
    /// `search` answers the question again on another setup. `own` is the answer on `base`.
    pub fn find(base: &Setup, unit: &'static str, own: f64, search: impl Fn(&Setup) -> Result<Option<f64>>) -> Result<Self> {
        let at = |step_time_factor| {
            let mut setup = base.clone();
            setup.step_time_factor = step_time_factor;
            search(&setup)
        };
        Ok(Self { unit, faster: at(1.0 - STEP_ERROR)?.unwrap_or(own), slower: at(1.0 + STEP_ERROR)? })
    }

    fn text(&self) -> String {
        let amount = |value: f64| if value.fract() == 0.0 { value.to_string() } else { format!("{value:.2}") };
        let (unit, faster, error) = (self.unit, amount(self.faster), 100.0 * STEP_ERROR);
        match self.slower.map(amount) {
            Some(slower) if slower == faster => {
                format!("Range: the same, if steps are {error:.0} % faster or slower than simulated.")
            }
            Some(slower) => {
                format!("Range: {faster} to {slower} {unit}, if steps are {error:.0} % faster or slower than simulated.")
            }
            None => format!(
                "Range: {faster} {unit} if steps are {error:.0} % faster than simulated. If they are that much slower, this kind \
                 of layout misses the SLO at every size that may be tried."
            ),
        }
    }
}

impl Found<'_> {
    /// The sentences that belong beside the answer.
    fn headlines(&self) -> impl Iterator<Item = String> {
        self.costs.iter().cloned().chain(self.range.iter().map(Range::text))
    }

    fn notes(&self) -> impl Iterator<Item = String> {
        self.details.iter().cloned().chain([self.values.control_plane().to_string(), TRUST.to_owned()])
    }
}

impl Report<'_> {
    /// Writes the files into `dir`, and prints the text.
    pub fn publish(&self, dir: &Path) -> Result<Verdict> {
        self.save(dir).with_context(|| dir.display().to_string())?;
        println!("{}\nwritten {}", self.text(), dir.join("size.html").display());
        Ok(if self.found.is_some() { Verdict::Holds } else { Verdict::Fails })
    }

    fn save(&self, dir: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(dir)?;
        match &self.found {
            Some(found) => std::fs::write(dir.join("values.yaml"), self.helm_values(found))?,
            // Those of an earlier search would look like this one's.
            None if dir.join("size.json").exists() => _ = std::fs::remove_file(dir.join("values.yaml")),
            None => {}
        }
        std::fs::write(dir.join("size.html"), self.page())?;
        std::fs::write(dir.join("size.json"), format!("{:#}\n", self.json()))
    }

    fn text(&self) -> String {
        let found = self.found.as_ref();
        let warnings = self.warnings.iter().map(|warning| format!("warning: {warning}"));
        let mut parts = vec![
            paragraph([self.answer.clone()].into_iter().chain(found.into_iter().flat_map(Found::headlines))),
            paragraph([self.question.clone()].into_iter().chain(found.into_iter().flat_map(Found::notes)).chain(warnings)),
        ];
        parts.extend(found.map(|found| text_table(&found.short_table)));
        parts.push(paragraph(self.left_out.clone()));
        parts.extend(found.into_iter().flat_map(|found| found.sections.clone()));

        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }

    fn page(&self) -> String {
        let sentence = |line: &str| format!("<p>{}</p>", escape(line));
        let class = if self.found.is_some() { "" } else { "bad" };
        let mut out = document_head(self.title);
        let _ = write!(out, "<h1>{}</h1>{}", self.title, sentence(&self.question));
        let _ = write!(out, "<div class=\"verdict {class}\">{}</div>", escape(&self.answer));
        out.extend(self.found.iter().flat_map(|found| found.headlines().chain(found.notes())).map(|line| sentence(&line)));
        out.extend(self.warnings.iter().map(|warning| format!("<p><b>Warning:</b> {}</p>", escape(warning))));

        if let Some(found) = &self.found {
            let _ = write!(out, "<div class=\"grid\">{}{}", html_table("Simulated layouts", &found.table), found.cards);
            card(&mut out, "Helm values", "Also in values.yaml.", &format!("<pre>{}</pre>", escape(&self.helm_values(found))));
            out.push_str("</div>");
        }

        out.extend(self.left_out.iter().map(|line| sentence(line)));
        out + &sentence(&format!("Timing model: {}", device_credits(self.base))) + "</main></body></html>"
    }

    fn helm_values(&self, found: &Found<'_>) -> String {
        let comments = [&self.question, &self.answer].into_iter().chain(&found.commands);
        comments.map(|line| format!("# {}\n", terminal(line))).collect::<String>() + &found.values.to_string()
    }

    fn json(&self) -> Value {
        let range = self.found.as_ref().and_then(|found| found.range.as_ref());
        let range = range.map(|Range { unit, faster, slower }| json!({"unit": unit, "faster": faster, "slower": slower}));
        let mut all = json!({
            "millload_size": 1, "simulated": true, "model": self.base.model.name, "device": self.base.device.name,
            "warnings": self.warnings, "range": range,
        });
        for (name, value) in self.json.as_object().into_iter().flatten() {
            all[name] = value.clone();
        }
        all
    }
}
