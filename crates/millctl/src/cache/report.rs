//! `millctl cache report`.

use serde_json::{Value, json};

use super::size;
use crate::table::{Cell, Column, Page, cell, column, list, text};

/// Characters of a bar that shows 100 %.
const BAR_CHARS: f64 = 40.0;

const TENANTS: &[Column] = &[
    column("TENANT", "tenant"),
    column("REQUESTS", "requests"),
    column("PROMPT TOKENS", "prompt_tokens"),
    column("HIT RATE", "hit_rate").by(percent),
    column("PREFILL SAVED", "saved_prefill_us").by(seconds),
];
const TIERS: &[Column] = &[
    column("HIT IN", "name"),
    column("TOKENS", "cached_tokens"),
    column("OF PROMPTS", "share").by(percent),
    column("PREFILL SAVED", "saved_prefill_us").by(seconds),
];
const CAUSES: &[Column] = &[column("MISSED AS", "name"), column("TOKENS", "tokens"), column("OF PROMPTS", "share").by(percent)];
const CURVE: &[Column] = &[
    column("CACHE SIZE", "factor").by(factor),
    column("BYTES", "bytes").by(size),
    column("PREDICTED HIT RATE", "hit_rate").by(percent),
    column("", "hit_rate").by(|rate| cell("#".repeat((rate.as_f64().unwrap_or(0.0).min(1.0) * BAR_CHARS).round() as usize))),
];

pub(super) fn page(report: &Value) -> Page {
    let models = list(&report["models"]);
    let each = |page: Page, (at, model)| of_model(if at > 0 { page.line("") } else { page }, model, list(&report["tenants"]));
    let page = models.iter().enumerate().fold(Page::new(), each).named("model", "model", models);
    if list(&report["missing"]).is_empty() { page } else { page.line(format_args!("no answer from {}", text(&report["missing"]))) }
}

fn of_model(page: Page, model: &Value, tenants: &[Value]) -> Page {
    let (name, prompt_tokens) = (text(&model["model"]), model["prompt_tokens"].as_f64().unwrap_or(0.0));
    if prompt_tokens == 0.0 {
        return page.line(format_args!("{name}: no requests since the gateways started"));
    }
    let rows = |field: &str, row: fn(&Value) -> (Value, &Value)| -> Vec<Value> {
        let counted = model[field].as_object().into_iter().flatten().filter_map(|(name, value)| {
            let (mut row, tokens) = row(value);
            (row["name"], row["share"]) = (json!(name), json!(tokens.as_f64().filter(|tokens| *tokens > 0.0)? / prompt_tokens));
            Some(row)
        });
        counted.collect()
    };
    let (tiers, causes) = (
        rows("tiers", |tier| (tier.clone(), &tier["cached_tokens"])),
        rows("missed_tokens", |tokens| (json!({"tokens": tokens}), tokens)),
    );
    let mut page = page.cells([
        cell(format_args!("{name}: hit rate")),
        percent(&model["hit_rate"]),
        cell("prefill saved"),
        seconds(&model["saved_prefill_us"]),
    ]);
    let tenants: Vec<Value> = tenants.iter().filter(|tenant| tenant["model"] == model["model"]).cloned().collect();
    for (columns, rows) in [(TENANTS, &tenants[..]), (TIERS, &tiers), (CAUSES, &causes), (CURVE, list(&model["curve"]))] {
        if !rows.is_empty() {
            page = page.line("").table(columns, rows);
        }
    }
    if model["hit_rate_max"].is_null() { page } else { page.cells([cell("without a limit:"), percent(&model["hit_rate_max"])]) }
}

fn percent(share: &Value) -> Cell {
    cell(share.as_f64().map_or("-".into(), |share| format!("{:.1} %", 100.0 * share)))
}

fn seconds(us: &Value) -> Cell {
    cell(format_args!("{:.1} s", us.as_f64().unwrap_or(0.0) / 1e6))
}

fn factor(factor: &Value) -> Cell {
    match factor.as_f64().unwrap_or(1.0) {
        1.0 => cell("now"),
        factor @ ..1.0 => cell(format_args!("1/{}", factor.recip())),
        factor => cell(format_args!("{factor}x")),
    }
}
