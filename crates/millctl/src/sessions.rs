//! Agent sessions in `cluster status`, `top`, `cache stat` and `doctor`: each model's working set against its limit.

use serde::Deserialize;
use serde_json::Value;

use crate::table::{Cell, Page, Tone, cell};

/// From this share of its limit on, the working set may have no space for a typical session. The alert has the same threshold.
const NEARLY_FULL_PERCENT: u64 = 90;

/// The sessions of one model.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Sessions {
    pub model: String,
    pub active: u64,
    working_set_tokens: u64,
    limit_tokens: Option<u64>,
    capacity_tokens: u64,
    /// Turns that wait now.
    pub waiting: u64,
    /// New sessions that got 429, since the gateways started.
    pub refused: u64,
    pub last_refused_ago_ms: Option<u64>,
    /// Turns whose client left while they waited.
    pub abandoned: u64,
    pub last_abandoned_ago_ms: Option<u64>,
}

impl Sessions {
    /// The models of an admin answer whose nodes have reported their caches. Releases up to 0.4.0 report none.
    pub(crate) fn of_answer(answer: &Value) -> Vec<Self> {
        let mut models = Vec::<Self>::deserialize(&answer["sessions"]).unwrap_or_default();
        models.retain(|sessions| sessions.limit_tokens() > 0);
        models
    }

    fn limit_tokens(&self) -> u64 {
        self.limit_tokens.unwrap_or(0)
    }

    fn is_nearly_full(&self) -> bool {
        self.percent() >= NEARLY_FULL_PERCENT
    }

    /// The working set against the limit and the capacity, in words.
    pub(crate) fn usage(&self) -> String {
        format!(
            "{} tokens, {} % of the limit of {} (capacity {})",
            self.working_set_tokens,
            self.percent(),
            self.limit_tokens(),
            self.capacity_tokens
        )
    }

    fn percent(&self) -> u64 {
        self.working_set_tokens.saturating_mul(100) / self.limit_tokens().max(1)
    }

    fn cells(&self) -> Vec<Cell> {
        let tone = if self.is_nearly_full() { Tone::Warn } else { Tone::Plain };
        let mut cells = vec![
            cell(format_args!("sessions of {}: {}", self.model, self.active)),
            cell(format_args!("working set {}", self.usage())).tone(tone),
        ];
        if self.waiting > 0 {
            cells.push(cell(format_args!("waiting {}", self.waiting)).tone(Tone::Warn));
        }
        if self.refused > 0 {
            cells.push(cell(format_args!("refused {}", self.refused)));
        }
        cells
    }
}

/// Adds a line for each model of an admin answer.
pub(crate) fn add_lines(mut page: Page, answer: &Value) -> Page {
    for sessions in Sessions::of_answer(answer) {
        page = page.cells(sessions.cells());
    }
    page
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines(answer: &Value) -> String {
        add_lines(Page::new(), answer).render(false, false)
    }

    #[test]
    fn a_model_has_a_line_once_its_limit_is_known() {
        let full = json!({"model": "m", "active": 4, "working_set_tokens": 665, "limit_tokens": 700, "capacity_tokens": 1000,
            "waiting": 2, "refused": 5});
        assert_eq!(
            lines(&json!({"sessions": [full, {"model": "without nodes", "limit_tokens": null}]})),
            "sessions of m: 4   working set 665 tokens, 95 % of the limit of 700 (capacity 1000)   waiting 2   refused 5\n"
        );
        assert_eq!(lines(&json!({"cluster": "of an older release"})), "");
    }
}
