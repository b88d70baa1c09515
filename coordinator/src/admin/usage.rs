//! The usage in the log, summed for operators, tenants and the live page.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use millrace_admin::Error;
use millrace_admin::usage::{COLUMNS, Usage, UsageQuery, UsageRow};
use millrace_cluster::cluster::usage::{Account, Amounts, Quantity};
use time::Date;
use time::macros::{date, format_description};

use super::Admin;
use super::peers::PeerRequest;
use crate::accounting::today;
use crate::tenant::TenantId;

/// The period without `since`, today included.
const DEFAULT_DAYS: u32 = 30;
/// Rows in one answer, so that it fits into a frame.
const ROWS_MAX: usize = 30_000;
/// How long a gateway may take to report.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(2);
const EPOCH: Date = date!(1970 - 01 - 01);
const KIB_SECONDS_PER_GIB_HOUR: f64 = 1024.0 * 1024.0 * 3600.0;

/// Reads the query of a URL.
pub(crate) fn query_of_parameters(parameters: &str) -> Result<UsageQuery, Error> {
    let mut query = UsageQuery::default();
    for (name, value) in form_urlencoded::parse(parameters.as_bytes()) {
        match &*name {
            "tenant" => query.tenant = Some(value.into()),
            "model" => query.model = Some(value.into()),
            "since" => query.since = Some(value.into()),
            "until" => query.until = Some(value.into()),
            "by" => query.by.extend(value.split(',').map(String::from)),
            _ => return Err(Error::usage(format!("unknown parameter {name:?}; there are since, until, by, model and tenant"))),
        }
    }
    Ok(query)
}

fn includes(query: &UsageQuery, account: &Account) -> bool {
    query.tenant.as_ref().is_none_or(|tenant| *tenant == account.tenant)
        && query.model.as_ref().is_none_or(|model| *model == account.model)
}

impl Admin {
    /// Has every gateway report first, and names those that could not.
    pub(super) async fn usage(&self, which: &UsageQuery) -> Result<Usage, Error> {
        let query = &PeerRequest::ReportUsage.encode();
        let ask = |(id, place): (_, crate::roster::Place)| async move {
            self.proposer.replicas.query(id, query.clone(), REPORT_WAIT_MAX).await.is_err().then_some(place.name)
        };
        let others = join_all(self.proposer.roster.others().into_iter().map(ask));
        let (own, others) = tokio::join!(tokio::time::timeout(REPORT_WAIT_MAX, self.accounting.report()), others);
        let has_reported = matches!(own, Ok(Ok(()))) && self.freshen().await.is_ok();

        let own = (!has_reported).then(|| self.config.flags.name.clone());
        let unreported = own.into_iter().chain(others.into_iter().flatten());
        Ok(Usage { unreported_gateways: Some(unreported.collect()), ..self.usage_rows(which, None)? })
    }

    /// What this replica has applied. A `reader` gets only its own rows, and an operator all. O(rows of the period).
    pub(crate) fn usage_rows(&self, which: &UsageQuery, reader: Option<&TenantId>) -> Result<Usage, Error> {
        if let Some(unknown) = which.by.iter().find(|column| !COLUMNS.contains(&column.as_str())) {
            return Err(Error::usage(format!("by: {unknown:?} is none of {}", COLUMNS.join(", "))));
        }
        let until = which.until.as_deref().map_or(Ok(today()), |text| day_number("until", text))?;
        let since = which.since.as_deref().map_or(Ok(until.saturating_sub(DEFAULT_DAYS - 1)), |text| day_number("since", text))?;
        if since > until {
            return Err(Error::usage(format!("since: {} is after {}", day_name(since), day_name(until))));
        }

        let is_shown = COLUMNS.map(|column| which.by.is_empty() || which.by.iter().any(|by| by == column));
        let own = reader.map(|reader| self.proposer.cluster.read().own_usage(&reader.name, reader.owner));
        let is_selected = |account: &Account| includes(which, account) && own.as_ref().is_none_or(|own| own.contains(account));
        let mut days = self.proposer.cluster.read().usage();
        days.retain(|(day, _)| (since..=until).contains(day));
        let names = Vec::from_iter(days.iter().map(|(day, _)| day_name(*day)));
        let mut sums = BTreeMap::<[&str; 5], Amounts>::new();
        for ((_, rows), day) in days.iter().zip(&names) {
            for (account, amounts) in rows.iter().filter(|(account, _)| is_selected(account)) {
                let tier = if account.is_flex { "flex" } else { "default" };
                let values = [day.as_str(), &account.tenant, &account.key, &account.model, tier];
                let key = std::array::from_fn(|column| if is_shown[column] { values[column] } else { "" });
                sums.entry(key).or_default().add_all(amounts);
            }
        }
        if sums.len() > ROWS_MAX {
            return Err(Error::usage(format!(
                "{} rows are more than {ROWS_MAX}; ask for fewer days, tenants or columns",
                sums.len()
            )));
        }

        let rows = sums.iter().map(|(key, amounts)| row(key, is_shown, amounts));
        Ok(Usage { since: day_name(since), until: day_name(until), rows: rows.collect(), unreported_gateways: None })
    }

    /// The last day on which each of a tenant's keys was used, by short digest.
    pub(super) fn last_use_of_keys(&self, tenant: &str) -> BTreeMap<String, String> {
        let (own, days) = {
            let cluster = self.proposer.cluster.read();
            let owner = TenantId::named(cluster.policy(), tenant).owner;
            (cluster.own_usage(tenant, owner), cluster.usage())
        };

        let first = Account { tenant: tenant.to_owned(), ..Account::default() };
        let mut last = BTreeMap::new();
        for (day, rows) in days {
            let named = rows.range(&first..).map(|(account, _)| account).take_while(|account| account.tenant == tenant);
            for account in named.filter(|account| own.contains(account)) {
                last.insert(account.key.clone(), day_name(day));
            }
        }
        last
    }
}

/// `key` and `is_shown` are in the order of [`COLUMNS`].
fn row(key: &[&str; 5], is_shown: [bool; 5], amounts: &Amounts) -> UsageRow {
    let name = |column: usize| (!key[column].is_empty()).then(|| key[column].to_owned());
    let [day, tenant, api_key, model, tier] = std::array::from_fn(|column| is_shown[column].then(|| name(column)));
    let gib_hours = |quantity| amounts.get(quantity) as f64 / KIB_SECONDS_PER_GIB_HOUR;
    UsageRow {
        day,
        tenant,
        key: api_key,
        model,
        tier,
        requests: amounts.get(Quantity::Requests),
        uncached_tokens: amounts.get(Quantity::UncachedTokens),
        cached_tokens: amounts.get(Quantity::CachedTokens),
        output_tokens: amounts.get(Quantity::OutputTokens),
        engine_us: amounts.get(Quantity::EngineUs),
        disk_kv_gib_hours: gib_hours(Quantity::DiskKibSeconds),
        shared_kv_gib_hours: gib_hours(Quantity::SharedKibSeconds),
        refused: amounts.get(Quantity::Refused),
        late: amounts.get(Quantity::Late),
    }
}

fn day_number(parameter: &str, text: &str) -> Result<u32, Error> {
    let date = Date::parse(text, format_description!("[year]-[month]-[day]"));
    let number = date.ok().and_then(|date| u32::try_from((date - EPOCH).whole_days()).ok());
    number.ok_or_else(|| Error::usage(format!("{parameter}: {text:?} is no day such as 2027-01-31")))
}

fn day_name(number: u32) -> String {
    EPOCH.saturating_add(time::Duration::days(number.into())).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_dates() {
        assert_eq!(day_number("since", "2000-02-29").map(day_name).as_deref(), Ok("2000-02-29"));
        for wrong in ["", "7d", "2027-02-29", "1969-12-31", "2027-1-1"] {
            assert!(day_number("since", wrong).is_err_and(|error| error.to_string().starts_with("usage: since")), "{wrong}");
        }
    }

    #[test]
    fn an_unknown_parameter_is_refused() {
        let which = query_of_parameters("by=day,key&model=org%2Fm").unwrap();
        assert_eq!((which.by, which.model), (vec!["day".into(), "key".into()], Some("org/m".into())));
        assert!(query_of_parameters("start_time=1").unwrap_err().message.contains("start_time"));
    }
}
