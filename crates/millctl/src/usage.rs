//! `millctl usage`: what each tenant has used, as a table, JSON, YAML or CSV.

use anyhow::Result;
use clap::{Args, ValueEnum};
use millrace_admin::Request;
use millrace_admin::usage::{COLUMNS, Usage, UsageQuery, UsageRow};
use millrace_files::escape;
use millrace_telemetry::tell;
use serde_json::Value;

use super::context::Which;
use super::output::{Format, Line, Shape};
use super::table::{Cell, Field, Page, cell, optional};

/// The sums' columns in CSV.
const AMOUNTS: [&str; 9] = [
    "requests",
    "uncached_tokens",
    "cached_tokens",
    "output_tokens",
    "engine_us",
    "disk_kv_gib_hours",
    "shared_kv_gib_hours",
    "refused",
    "late",
];

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millctl usage --since 2027-01-01 --by day,tenant,key -o csv")]
pub struct UsageArgs {
    /// The first day, in UTC, such as 2027-01-01 [default: the last 30 days]
    #[arg(long, value_name = "DAY")]
    since: Option<String>,
    /// The last day [default: today]
    #[arg(long, value_name = "DAY")]
    until: Option<String>,
    /// Only this tenant, which may have been deleted
    #[arg(long)]
    tenant: Option<String>,
    /// Only this model
    #[arg(long)]
    model: Option<String>,
    /// Print a line for each value of these columns [default: tenant in a table, and otherwise all]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',', value_parser = COLUMNS)]
    by: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    output: Output,
    #[command(flatten)]
    which: Which,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
    Yaml,
    Csv,
}

pub async fn run(args: UsageArgs) -> Result<()> {
    let mut by = Vec::from_iter(COLUMNS.into_iter().filter(|name| args.by.iter().any(|by| by == name)));
    if by.is_empty() {
        by = if args.output == Output::Table { vec!["tenant"] } else { COLUMNS.into() };
    }
    let query = UsageQuery {
        since: args.since,
        until: args.until,
        tenant: args.tenant,
        model: args.model,
        by: by.iter().map(ToString::to_string).collect(),
    };
    let answer: Usage = Line::ask_once(&args.which, &Request::Usage(query)).await?;

    let unreported = answer.unreported_gateways.as_deref().unwrap_or_default();
    if !unreported.is_empty() {
        tell(&format!("warning: the latest usage of {} may be missing; a report needs a quorum", unreported.join(", ")));
    }

    let output = match args.output {
        Output::Table => Format::Table,
        Output::Json => Format::Json,
        Output::Yaml => Format::Yaml,
        Output::Csv => {
            print!("{}", to_csv(&answer, &by));
            return Ok(());
        }
    };
    Shape { output }.print(&answer, &page(&answer, &by))
}

fn page(usage: &Usage, by: &[&str]) -> Page {
    let names: [Field<UsageRow>; 5] = [
        Field::new("DAY", |row| optional(row.day.clone().flatten())),
        Field::new("TENANT", |row| optional(row.tenant.clone().flatten())),
        Field::new("KEY", |row| optional(row.key.clone().flatten())),
        Field::new("MODEL", |row| optional(row.model.clone().flatten())),
        Field::new("TIER", |row| optional(row.tier.clone().flatten())),
    ];
    let amounts: [Field<UsageRow>; 9] = [
        Field::new("REQUESTS", |row| cell(row.requests)),
        Field::new("UNCACHED", |row| cell(row.uncached_tokens)),
        Field::new("CACHED", |row| cell(row.cached_tokens)),
        Field::new("OUTPUT", |row| cell(row.output_tokens)),
        Field::new("ENGINE", |row| engine_time(row.engine_us)),
        Field::new("DISK GIB-H", |row| gib_hours(row.disk_kv_gib_hours)),
        Field::new("SHARED GIB-H", |row| gib_hours(row.shared_kv_gib_hours)),
        Field::new("REFUSED", |row| cell(row.refused)),
        Field::new("LATE", |row| cell(row.late)),
    ];
    let fields = Vec::from_iter(chosen(names, by).chain(amounts));
    Page::new().line(format_args!("usage from {} to {} (UTC)", usage.since, usage.until)).rows(&fields, &usage.rows)
}

/// Of one item for each of [`COLUMNS`], those of the columns in `by`.
fn chosen<T>(items: [T; 5], by: &[&str]) -> impl Iterator<Item = T> {
    COLUMNS.into_iter().zip(items).filter(|(column, _)| by.contains(column)).map(|(_, item)| item)
}

fn engine_time(us: u64) -> Cell {
    let seconds = us as f64 / 1e6;
    if seconds < 3600.0 { cell(format_args!("{seconds:.1} s")) } else { cell(format_args!("{:.2} h", seconds / 3600.0)) }
}

fn gib_hours(hours: f64) -> Cell {
    optional((hours > 0.0).then(|| format!("{hours:.2}")))
}

fn to_csv(usage: &Usage, by: &[&str]) -> String {
    let cells = |row: &UsageRow| {
        let names = chosen(row.names(), by).map(|name| name.map(escape::csv_text).unwrap_or_default());
        let counts = [row.requests, row.uncached_tokens, row.cached_tokens, row.output_tokens, row.engine_us];
        // With the digits that JSON has.
        let hours = [row.disk_kv_gib_hours, row.shared_kv_gib_hours].map(|hours| Value::from(hours).to_string());
        let misses = [row.refused, row.late].map(|count| count.to_string());
        names.chain(counts.map(|count| count.to_string())).chain(hours).chain(misses).collect()
    };
    escape::csv(&[by, &AMOUNTS].concat(), usage.rows.iter().map(cells))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn csv_has_the_chosen_columns_and_quotes_names() {
        let row = json!({"key": null, "model": "a,b", "requests": 2, "uncached_tokens": 30, "cached_tokens": 16, "output_tokens": 8,
            "engine_us": 1500, "disk_kv_gib_hours": 0.5, "shared_kv_gib_hours": 0.0, "refused": 3, "late": 1});
        let csv = to_csv(&from_value(json!({"rows": [row]})).unwrap(), &["key", "model"]);
        assert_eq!(csv, format!("key,model,{}\n,\"a,b\",2,30,16,8,1500,0.5,0.0,3,1\n", AMOUNTS.join(",")));
    }

    #[test]
    fn no_name_becomes_a_formula() {
        let csv = to_csv(
            &from_value(json!({"rows": [{"tenant": "-2-3", "model": "=1+1", "requests": 1}]})).unwrap(),
            &["tenant", "model"],
        );
        assert_eq!(csv.lines().nth(1), Some("'-2-3,'=1+1,1,0,0,0,0,0.0,0.0,0,0"));
    }
}
