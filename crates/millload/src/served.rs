//! Whom a run served: refusals, attainment by prompt length, and the share of prompt tokens. Attainment alone rewards a server that
//! refuses long prompts. Lengths are the plan's, because a server does not count the tokens of a request that it refuses.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::plan::Plan;
use crate::record::{Outcome, Record};
use crate::report::text::percent;
use crate::retry::Refusal;
use crate::summary::{About, good};

/// Prompts are grouped by powers of two. The first group takes all that are too short for so many.
const GROUPS_MAX: u32 = 8;

/// The figures under `served` in `result.json` and `size.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Served {
    /// Of all requests that count.
    #[serde(flatten)]
    pub all: Tally,
    /// Shortest first, without empty groups.
    pub by_prompt_length: Vec<Tally>,
    #[serde(skip)]
    has_slo: bool,
}

/// What became of some requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Tally {
    /// Tokens of the shortest prompt.
    pub prompt_tokens_min: u64,
    /// Tokens of the longest.
    pub prompt_tokens_max: u64,
    /// How many.
    pub requests: usize,
    /// Those that the server had no capacity for.
    pub refused: usize,
    /// Those that got their whole response.
    pub completed: usize,
    /// The share that met the SLO.
    pub attainment: f64,
    /// The share of the prompt tokens that is in completed requests.
    pub prompt_tokens_served: f64,
    /// The share that is in requests that met the SLO.
    pub prompt_tokens_within_slo: f64,
}

/// A request, and what counts of it.
#[derive(Clone, Copy)]
struct Counted<'a> {
    record: &'a Record,
    prompt_tokens: u64,
    is_good: bool,
}

impl Served {
    /// The titles of [`Self::rows`].
    pub(crate) const HEAD: [&'static str; 6] = ["prompt tokens", "requests", "refused", "completed", "met SLO", "tokens served"];

    /// Of the records that count. `plan` must be the one that was run.
    #[must_use]
    pub fn new(about: &About, plan: &Plan, records: &[Record]) -> Self {
        let count = |record| Counted {
            record,
            prompt_tokens: plan.requests.get(record.i as usize).map_or(0, |request| request.prompt_tokens()),
            is_good: good(record, &about.slo(record.class)),
        };
        let counted: Vec<Counted<'_>> = records.iter().filter(|record| about.counts(record)).map(count).collect();
        let all = Tally::new(&counted);
        let least = all.prompt_tokens_max.next_power_of_two() >> (GROUPS_MAX - 1);
        let mut groups = BTreeMap::<u64, Vec<_>>::new();
        for request in counted {
            groups.entry(request.prompt_tokens.next_power_of_two().max(least)).or_default().push(request);
        }
        Self { all, by_prompt_length: groups.values().map(|group| Tally::new(group)).collect(), has_slo: about.has_slo() }
    }

    /// The totals, in a sentence.
    #[must_use]
    pub fn headline(&self) -> String {
        let Tally { requests, refused, prompt_tokens_served, prompt_tokens_within_slo, .. } = self.all;
        let [served, within] = [prompt_tokens_served, prompt_tokens_within_slo].map(percent);
        let within = if self.has_slo { format!(", {within} within the SLO") } else { String::new() };
        format!("{refused} of {requests} requests refused; {served} of prompt tokens served{within}")
    }

    /// A row for each group of lengths.
    pub(crate) fn rows(&self) -> Vec<Vec<String>> {
        let row = |group: &Tally| {
            let lengths = match (group.prompt_tokens_min, group.prompt_tokens_max) {
                (min, max) if min == max => max.to_string(),
                (min, max) => format!("{min} to {max}"),
            };
            let counts = [group.requests, group.refused, group.completed].map(|count| count.to_string());
            let attainment = if self.has_slo { group.attainment } else { f64::NAN };
            [lengths].into_iter().chain(counts).chain([attainment, group.prompt_tokens_served].map(percent)).collect()
        };
        self.by_prompt_length.iter().map(row).collect()
    }

    /// The groups and the totals, for the terminal.
    #[must_use]
    pub fn text(&self) -> String {
        let line = |row: Vec<String>| {
            let figures: String = row[1..].iter().map(|cell| format!("{cell:>15}")).collect();
            format!("{:<22}{figures}\n", row[0])
        };
        let table: String = [Self::HEAD.map(String::from).to_vec()].into_iter().chain(self.rows()).map(line).collect();
        format!("{table}{}\n", self.headline())
    }

    /// The same as a card of a page.
    #[must_use]
    pub fn html(&self) -> String {
        let mut out = String::new();
        crate::report::html::table(&mut out, &format!("By prompt length: {}", self.headline()), &Self::HEAD, &self.rows());
        out
    }
}

impl Tally {
    fn new(requests: &[Counted<'_>]) -> Self {
        let count = |is: fn(&Counted<'_>) -> bool| requests.iter().filter(|request| is(request)).count();
        let tokens = |is: fn(&Counted<'_>) -> bool| {
            requests.iter().filter(|request| is(request)).map(|request| request.prompt_tokens).sum::<u64>() as f64
        };
        let (lengths, all_tokens) = (requests.iter().map(|request| request.prompt_tokens), tokens(|_| true).max(1.0));
        Self {
            prompt_tokens_min: lengths.clone().min().unwrap_or(0),
            prompt_tokens_max: lengths.max().unwrap_or(0),
            requests: requests.len(),
            refused: count(|request| is_refusal(&request.record.outcome)),
            completed: count(|request| request.record.ok()),
            attainment: count(|request| request.is_good) as f64 / requests.len().max(1) as f64,
            prompt_tokens_served: tokens(|request| request.record.ok()) / all_tokens,
            prompt_tokens_within_slo: tokens(|request| request.is_good) / all_tokens,
        }
    }
}

pub(crate) fn is_refusal(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Status(429 | 503)) || Refusal::of_stream(outcome).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Slo;
    use crate::summary::tests::known;

    #[test]
    fn a_refused_prompt_counts_with_its_planned_length() {
        let (about, mut plan, mut records) = known(10);
        for (at, tokens, outcome) in [
            (0, 4000, Outcome::Status(429)), // in the warm-up
            (1, 984, Outcome::Status(429)),
            (2, 584, Outcome::Event("capacity".into())),
            (3, 192, Outcome::Closed),
            (4, 4000, Outcome::Unfinished),
            (9, 48, Outcome::Ok), // late
        ] {
            (plan.requests[at].prompt[1].tokens, records[at].outcome) = (tokens, outcome);
        }
        let about = About { warm_up_s: 0.05, slo: Slo { ttft_ms: Some(108.5), ..Slo::default() }, ..about };
        let served = Served::new(&about, &plan, &records);
        assert_eq!(served.headline(), "2 of 8 requests refused; 9.6 % of prompt tokens served, 6.4 % within the SLO");
        let rows: Vec<String> = served.rows().iter().map(|row| row.join("|")).collect();
        assert_eq!(
            rows,
            ["32|4|0|4|100.0 %|100.0 %", "64|1|0|1|0.0 %|100.0 %", "208|1|0|0|0.0 %|0.0 %", "600 to 1000|2|2|0|0.0 %|0.0 %"]
        );
        assert_eq!(Served::new(&about, &plan, &[]), Served { has_slo: true, ..Served::default() });
    }
}
