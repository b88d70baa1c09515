//! Agent sessions in `cluster status`, `top`, `cache stat` and `doctor`: each model's working set against its limit.

use millrace_admin::sessions::{Sessions, WorkingSet};

use crate::table::{Cell, Page, Tone, cell};

/// From this share of its limit on, the working set may have no space for a typical session. The alert has the same threshold.
const NEARLY_FULL_PERCENT: u64 = 90;

/// Whether the model's nodes have reported their caches.
pub(crate) fn has_limit(set: &WorkingSet) -> bool {
    set.limit_tokens.is_some_and(|tokens| tokens > 0)
}

/// The working set against the limit and the capacity, in words.
pub(crate) fn usage(set: &WorkingSet) -> String {
    let limit_tokens = set.limit_tokens.unwrap_or(0);
    format!(
        "{} tokens, {} % of the limit of {limit_tokens} (capacity {})",
        set.working_set_tokens,
        percent(set),
        set.capacity_tokens
    )
}

/// Adds a line for each model that has a limit.
pub(crate) fn add_lines(page: Page, models: &[Sessions]) -> Page {
    models.iter().filter(|sessions| has_limit(&sessions.working_set)).fold(page, |page, sessions| page.cells(cells(sessions)))
}

fn percent(set: &WorkingSet) -> u64 {
    set.working_set_tokens.saturating_mul(100) / set.limit_tokens.unwrap_or(0).max(1)
}

fn cells(Sessions { working_set: set, waiting, refused, .. }: &Sessions) -> Vec<Cell> {
    let tone = if percent(set) >= NEARLY_FULL_PERCENT { Tone::Warn } else { Tone::Plain };
    let mut cells = vec![
        cell(format_args!("sessions of {}: {}", set.model, set.active)),
        cell(format_args!("working set {}", usage(set))).tone(tone),
    ];
    if *waiting > 0 {
        cells.push(cell(format_args!("waiting {waiting}")).tone(Tone::Warn));
    }
    if *refused > 0 {
        cells.push(cell(format_args!("refused {refused}")));
    }
    cells
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn lines(models: Value) -> String {
        add_lines(Page::new(), &from_value::<Vec<_>>(models).unwrap()).render(false, false)
    }

    #[test]
    fn a_model_has_a_line_once_its_limit_is_known() {
        let full = json!({"model": "m", "active": 4, "working_set_tokens": 665, "limit_tokens": 700, "capacity_tokens": 1000,
            "waiting": 2, "refused": 5});
        assert_eq!(
            lines(json!([full, {"model": "without nodes", "limit_tokens": null}])),
            "sessions of m: 4   working set 665 tokens, 95 % of the limit of 700 (capacity 1000)   waiting 2   refused 5\n"
        );
        assert_eq!(lines(json!([])), "");
    }
}
