//! `millctl cache report`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use millrace_options::PriceList;
use serde_json::{Value, json};

use super::record::duration;
use super::size;
use crate::exit::Exit;
use crate::output::{Ask, Line};
use crate::prompt::OfModel;
use crate::table::{Cell, Column, Page, Tone, cell, column, list, text};

#[derive(Args, Debug)]
pub struct Report {
    #[command(flatten)]
    model: OfModel,
    /// Only this tenant, without the other sizes
    #[arg(long)]
    tenant: Option<String>,
    /// Only the last seconds, or a time such as 15m, 1h or 7d [default: since the gateways started]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    period: Option<Duration>,
    /// Rank the advice by net saving, at prices such as gpu=2.5/hour,host=3/GiB/month,disk=80/TB/month; `shared` prices shared storage
    #[arg(long, value_name = "LIST", conflicts_with_all = ["gpu_price", "memory_price", "disk_price"])]
    prices: Option<PriceList>,
    /// The same as --prices gpu=PRICE/hour
    #[arg(long, value_name = "PRICE", value_parser = price, allow_negative_numbers = true)]
    gpu_price: Option<f64>,
    /// The same as --prices host=PRICE/GiB/month
    #[arg(long, value_name = "PRICE", value_parser = price, allow_negative_numbers = true)]
    memory_price: Option<f64>,
    /// The same as --prices disk=PRICE/GiB/month
    #[arg(long, value_name = "PRICE", value_parser = price, allow_negative_numbers = true)]
    disk_price: Option<f64>,
    #[command(flatten)]
    ask: Ask,
}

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

pub(super) async fn run(args: Report) -> Result<()> {
    let given = args.prices.unwrap_or_default();
    let gib_month = |byte_hour: f64| byte_hour * bytesize::GIB as f64 * PriceList::MONTH_HOURS;
    let prices = json!({
        "gpu_hour": given.gpu_hour.or(args.gpu_price),
        "memory_gib_month": given.host_byte_hour.map(gib_month).or(args.memory_price),
        "disk_gib_month": given.disk_byte_hour.map(gib_month).or(args.disk_price),
        "shared_gib_month": given.shared_byte_hour.map(gib_month),
    });
    let period_ms = args.period.map(|period| u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
    let query = args.model.select(json!({"q": "cache_report", "tenant": args.tenant, "period_ms": period_ms, "prices": prices}));
    let has_options =
        period_ms.is_some() || args.prices.is_some() || args.gpu_price.or(args.memory_price).or(args.disk_price).is_some();
    let question = async |line: &mut Line| {
        let report = line.ask(&query).await?;
        if has_options && report["period_ms"].is_null() {
            return Err(Exit::Failed.error("this coordinator is too old to apply --period or a price; upgrade the cluster"));
        }
        Ok(report)
    };
    args.ask.show_of(question, page).await.map(drop)
}

fn price(text: &str) -> Result<f64, String> {
    let price = text.parse::<f64>().ok().filter(|price| price.is_finite() && *price >= 0.0);
    price.ok_or_else(|| "expected a number that is 0 or more, without a currency, such as 2.5".into())
}

fn page(report: &Value) -> Page {
    let mut page = Page::new();
    if !list(&report["missing"]).is_empty() {
        page = warn(page, format!("no answer from {}", text(&report["missing"])));
    }
    if !list(&report["restarted"]).is_empty() {
        page = warn(page, format!("the totals lack what {} served before starting", text(&report["restarted"])));
    }
    let models = list(&report["models"]);
    for (at, model) in models.iter().enumerate() {
        page = of_model(if at > 0 { page.line("") } else { page }, model, report);
    }
    page.named("model", "model", models)
}

fn warn(page: Page, warning: String) -> Page {
    page.cells([cell(format_args!("warning: {warning}")).tone(Tone::Warn)])
}

fn of_model(page: Page, model: &Value, report: &Value) -> Page {
    let (name, prompt_tokens) = (text(&model["model"]), model["prompt_tokens"].as_f64().unwrap_or(0.0));
    if prompt_tokens == 0.0 {
        return page.line(format_args!("{name}: no requests in this period"));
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
        cell(report["period_ms"].as_u64().map(|ms| format!("in the last {}", period(ms))).unwrap_or_default()),
    ]);
    if let Some(saved) = model["money"]["saved"].as_f64() {
        let monthly = model["money"]["saved_per_month"].as_f64().unwrap_or(0.0);
        page = page.line(format_args!("That is {} of GPU time, or {} a month at this load.", money(saved), money(monthly)));
    }
    let tenants: Vec<Value> = list(&report["tenants"]).iter().filter(|tenant| tenant["model"] == model["model"]).cloned().collect();
    for (columns, rows) in [(TENANTS, &tenants[..]), (TIERS, &tiers), (CAUSES, &causes), (CURVE, list(&model["curve"]))] {
        if !rows.is_empty() {
            page = page.line("").table(columns, rows);
        }
    }
    if !model["hit_rate_max"].is_null() {
        page = page.cells([cell("without a limit:"), percent(&model["hit_rate_max"])]);
    }
    for warning in list(&model["warnings"]) {
        page = warn(page, text(&warning["text"]));
    }
    // Coordinators of 0.4 give no advice.
    if model["advice"].is_null() { page } else { with_advice(page.line(""), list(&model["advice"])) }
}

fn with_advice(mut page: Page, actions: &[Value]) -> Page {
    if actions.is_empty() {
        return page.line("No advice: no known action would raise the hit rate by a point or more.");
    }
    page = page.cells([cell("ADVICE").tone(Tone::Head)]);
    for (number, action) in (1..).zip(actions) {
        let mut effects = vec![format!("+{:.1} points of hit rate", 100.0 * action["gain"].as_f64().unwrap_or(0.0))];
        effects.extend(action["saved_prefill_us"].as_f64().map(|us| format!("{:.1} s less prefill", us / 1e6)));
        effects.extend(action["saving_per_month"].as_f64().map(|saving| format!("saves {} a month", money(saving))));
        effects.extend(action["cost_per_month"].as_f64().map(|cost| format!("costs {} a month", money(cost))));
        if action["net_saving_per_month"].as_f64().is_some_and(|net| net < 0.0) {
            effects.push("so it does not pay".into());
        }
        page = page.line(format_args!("{number}. {}", text(&action["text"]))).line(format_args!("   {}", effects.join(", ")));
    }
    page
}

fn period(ms: u64) -> String {
    match ms.div_ceil(1000) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{:.1} h", seconds as f64 / 3_600.0),
        seconds => format!("{:.1} days", seconds as f64 / 86_400.0),
    }
}

/// Amounts below 1 keep four decimals.
fn money(amount: f64) -> String {
    if amount < 1.0 && amount > 0.0 { format!("{amount:.4}") } else { format!("{amount:.2}") }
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
