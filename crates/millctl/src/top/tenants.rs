//! The table of tenants in `millctl top`.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::table::{Column, Page, column, time};

/// The tenants that are shown. The answer has those with the most engine time first.
const SHOWN_MAX: usize = 8;

const COLUMNS: &[Column] = &[
    column("TENANT", "name"),
    column("WEIGHT", "weight"),
    column("SHARE %", "share"),
    column("RUNNING", "running"),
    column("WAITING", "waiting"),
    column("TTFT", "ttft_us").by(time),
    column("HIT %", "hit"),
    column("SLO MET %", "slo"),
];

#[derive(Deserialize)]
struct Tenant {
    name: String,
    weight: u32,
    engine_us: u64,
    running: u64,
    waiting: u64,
    last_minute: LastMinute,
}

#[derive(Deserialize)]
struct LastMinute {
    first_tokens: u64,
    first_token_us: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    with_slo: u64,
    met_slo: u64,
}

/// Adds the table, unless all traffic is the default tenant's and has no SLO.
pub(super) fn add_table(page: Page, status: &Value) -> Page {
    let tenants = Vec::<Tenant>::deserialize(&status["tenants"]).unwrap_or_default();
    if tenants.iter().all(|tenant| tenant.name == "default" && tenant.last_minute.with_slo == 0) {
        return page;
    }

    let all_engine_us: u64 = tenants.iter().map(|tenant| tenant.engine_us).sum();
    let percent = |part: u64, whole: u64| (whole > 0).then(|| format!("{:.1}", 100.0 * part as f64 / whole as f64));
    let row = |tenant: &Tenant| {
        let recent = &tenant.last_minute;
        json!({
            "name": tenant.name,
            "weight": tenant.weight,
            "share": percent(tenant.engine_us, all_engine_us),
            "running": tenant.running,
            "waiting": tenant.waiting,
            "ttft_us": recent.first_token_us.checked_div(recent.first_tokens),
            "hit": percent(recent.cached_tokens, recent.prompt_tokens),
            "slo": percent(recent.met_slo, recent.with_slo),
        })
    };
    page.table(COLUMNS, &Vec::from_iter(tenants.iter().take(SHOWN_MAX).map(row)))
}
