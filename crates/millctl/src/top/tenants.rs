//! The table of tenants in `millctl top`.

use millrace_admin::tenants::TenantShare;

use crate::table::{Cell, Field, Page, cell, optional, time};

/// The tenants that are shown. The answer has those with the most engine time first.
const SHOWN_MAX: usize = 8;

/// Adds the table, unless all traffic is the default tenant's and has no SLO.
pub(super) fn add_table(page: Page, tenants: &[TenantShare]) -> Page {
    if tenants.iter().all(|tenant| tenant.name == "default" && tenant.last_minute.with_slo == 0) {
        return page;
    }

    let fields: &[Field<(&TenantShare, u64)>] = &[
        Field::new("TENANT", |(tenant, _)| cell(&tenant.name)),
        Field::new("WEIGHT", |(tenant, _)| cell(tenant.weight)),
        Field::new("SHARE %", |(tenant, all_engine_us)| percent(tenant.engine_us, *all_engine_us)),
        Field::new("RUNNING", |(tenant, _)| cell(tenant.running)),
        Field::new("WAITING", |(tenant, _)| cell(tenant.waiting)),
        Field::new("TTFT", |(tenant, _)| {
            cell(time(tenant.last_minute.first_token_us.checked_div(tenant.last_minute.first_tokens)))
        }),
        Field::new("HIT %", |(tenant, _)| percent(tenant.last_minute.cached_tokens, tenant.last_minute.prompt_tokens)),
        Field::new("SLO MET %", |(tenant, _)| percent(tenant.last_minute.met_slo, tenant.last_minute.with_slo)),
    ];
    let all_engine_us = tenants.iter().map(|tenant| tenant.engine_us).sum();
    page.rows(fields, &Vec::from_iter(tenants.iter().take(SHOWN_MAX).map(|tenant| (tenant, all_engine_us))))
}

fn percent(part: u64, whole: u64) -> Cell {
    optional((whole > 0).then(|| format!("{:.1}", 100.0 * part as f64 / whole as f64)))
}
