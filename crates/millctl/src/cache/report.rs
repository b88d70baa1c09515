//! `millctl cache report`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use millrace_admin::Request;
use millrace_admin::report::{
    Advice, CacheReport, CurvePoint, ModelReport, Money, Prices, ReportQuery, TenantReport, TierHits, Totals,
};
use millrace_options::PriceList;

use super::record::duration;
use crate::output::Ask;
use crate::prompt::OfModel;
use crate::table::{Cell, Field, Page, Tone, cell, joined, optional, size};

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

const TENANTS: &[Field<TenantReport>] = &[
    Field::new("TENANT", |row| cell(&row.tenant)),
    Field::new("REQUESTS", |row| cell(row.totals.requests)),
    Field::new("PROMPT TOKENS", |row| cell(row.totals.prompt_tokens)),
    Field::new("HIT RATE", |row| percent(row.totals.hit_rate)),
    Field::new("PREFILL SAVED", |row| seconds(row.totals.saved_prefill_us)),
];
const CURVE: &[Field<CurvePoint>] = &[
    Field::new("CACHE SIZE", |point| factor(point.factor)),
    Field::new("BYTES", |point| size(point.bytes)),
    Field::new("PREDICTED HIT RATE", |point| percent(Some(point.hit_rate))),
    Field::new("", |point| cell("#".repeat((point.hit_rate.clamp(0.0, 1.0) * BAR_CHARS).round() as usize))),
];

pub(super) async fn run(args: Report) -> Result<()> {
    let given = args.prices.unwrap_or_default();
    let gib_month = |byte_hour: f64| byte_hour * bytesize::GIB as f64 * PriceList::MONTH_HOURS;
    let prices = Prices {
        gpu_hour: given.gpu_hour.or(args.gpu_price),
        memory_gib_month: given.host_byte_hour.map(gib_month).or(args.memory_price),
        disk_gib_month: given.disk_byte_hour.map(gib_month).or(args.disk_price),
        shared_gib_month: given.shared_byte_hour.map(gib_month),
    };
    let period_ms = args.period.map(|period| u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
    let query = ReportQuery { model: args.model.model, tenant: args.tenant, period_ms, prices };
    args.ask.show(Request::CacheReport(query), page).await
}

fn price(text: &str) -> Result<f64, String> {
    let price = text.parse::<f64>().ok().filter(|price| price.is_finite() && *price >= 0.0);
    price.ok_or_else(|| "expected a number that is 0 or more, without a currency, such as 2.5".into())
}

fn page(report: &CacheReport) -> Page {
    let mut page = Page::new();
    if !report.missing.is_empty() {
        page = warn(page, format!("no answer from {}", joined(&report.missing)));
    }
    if !report.restarted.is_empty() {
        page = warn(page, format!("the totals lack what {} served before starting", joined(&report.restarted)));
    }
    for (at, model) in report.models.iter().enumerate() {
        page = of_model(if at > 0 { page.line("") } else { page }, model, report);
    }
    page.with_names("model", report.models.iter().map(|model| &model.totals.model))
}

fn warn(page: Page, warning: String) -> Page {
    page.cells([cell(format_args!("warning: {warning}")).tone(Tone::Warn)])
}

fn of_model(page: Page, model: &ModelReport, report: &CacheReport) -> Page {
    let totals = &model.totals;
    if totals.prompt_tokens == 0 {
        return page.line(format_args!("{}: no requests in this period", totals.model));
    }
    let mut page = page.cells([
        cell(format_args!("{}: hit rate", totals.model)),
        percent(totals.hit_rate),
        cell("prefill saved"),
        seconds(totals.saved_prefill_us),
        cell(format_args!("in the last {}", period(report.period_ms))),
    ]);
    if let Some(Money { saved, saved_per_month }) = model.money {
        page = page.line(format_args!("That is {} of GPU time, or {} a month at this load.", money(saved), money(saved_per_month)));
    }

    let tenants = Vec::from_iter(report.tenants.iter().filter(|tenant| tenant.totals.model == totals.model).cloned());
    page = add_table(page, TENANTS, &tenants);
    page = add_hits_and_misses(page, totals);
    page = add_table(page, CURVE, model.curve.as_deref().unwrap_or_default());
    if let Some(hit_rate_max) = model.hit_rate_max.flatten() {
        page = page.cells([cell("without a limit:"), percent(Some(hit_rate_max))]);
    }

    for warning in model.warnings.iter().flatten() {
        page = warn(page, warning.text.clone());
    }
    with_advice(page.line(""), &model.advice)
}

fn add_table<Row>(page: Page, fields: &[Field<Row>], rows: &[Row]) -> Page {
    if rows.is_empty() { page } else { page.line("").rows(fields, rows) }
}

/// Adds the tiers that had hits and the causes that had misses, each with its share of the prompts.
fn add_hits_and_misses(page: Page, totals: &Totals) -> Page {
    let share = |tokens: u64| tokens as f64 / totals.prompt_tokens as f64;

    let fields: &[Field<(&String, &TierHits, f64)>] = &[
        Field::new("HIT IN", |(tier, ..)| cell(tier)),
        Field::new("TOKENS", |(_, hits, _)| cell(hits.cached_tokens)),
        Field::new("OF PROMPTS", |(.., share)| percent(Some(*share))),
        Field::new("PREFILL SAVED", |(_, hits, _)| seconds(hits.saved_prefill_us)),
    ];
    let tiers = totals.tiers.0.iter().filter(|(_, hits)| hits.cached_tokens > 0);
    let page = add_table(page, fields, &Vec::from_iter(tiers.map(|(tier, hits)| (tier, hits, share(hits.cached_tokens)))));

    let fields: &[Field<(&String, u64, f64)>] = &[
        Field::new("MISSED AS", |(cause, ..)| cell(cause)),
        Field::new("TOKENS", |(_, tokens, _)| cell(tokens)),
        Field::new("OF PROMPTS", |(.., share)| percent(Some(*share))),
    ];
    let causes = totals.missed_tokens.0.iter().filter(|(_, tokens)| *tokens > 0);
    add_table(page, fields, &Vec::from_iter(causes.map(|(cause, tokens)| (cause, *tokens, share(*tokens)))))
}

fn with_advice(mut page: Page, actions: &[Advice]) -> Page {
    if actions.is_empty() {
        return page.line("No advice: no known action would raise the hit rate by a point or more.");
    }
    page = page.cells([cell("ADVICE").tone(Tone::Head)]);
    for (number, action) in (1..).zip(actions) {
        let mut effects = vec![format!("+{:.1} points of hit rate", 100.0 * action.gain)];
        effects.extend(action.saved_prefill_us.map(|us| format!("{:.1} s less prefill", us as f64 / 1e6)));
        effects.extend(action.saving_per_month.map(|saving| format!("saves {} a month", money(saving))));
        effects.extend(action.cost_per_month.map(|cost| format!("costs {} a month", money(cost))));
        if action.net_saving_per_month.is_some_and(|net| net < 0.0) {
            effects.push("so it does not pay".into());
        }
        page = page.line(format_args!("{number}. {}", action.text)).line(format_args!("   {}", effects.join(", ")));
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

fn percent(share: Option<f64>) -> Cell {
    optional(share.filter(|share| share.is_finite()).map(|share| format!("{:.1} %", 100.0 * share)))
}

fn seconds(us: u64) -> Cell {
    cell(format_args!("{:.1} s", us as f64 / 1e6))
}

fn factor(factor: f64) -> Cell {
    match factor {
        1.0 => cell("now"),
        factor @ ..1.0 => cell(format_args!("1/{}", factor.recip())),
        factor => cell(format_args!("{factor}x")),
    }
}
