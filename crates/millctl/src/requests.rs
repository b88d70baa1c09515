//! `millctl requests`: recent requests, and where the time of one went.

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::requests::{Attempt, Lifted, Phase, RequestList, RequestRecord, RequestsQuery};

use super::output::{Ask, Change, seconds};
use super::prompt::OfModel;
use super::route::{add_plans, clock};
use super::table::{Cell, Field, Page, Tone, cell, joined, optional, or_dash, size, time, unwanted, word};

/// Characters of a waterfall's time axis.
const AXIS_CHARS: u64 = 40;
/// The width of a list.
pub(crate) const COLUMNS: usize = 80;
/// The end of an id that a list shows, and that `requests show` takes.
const SHORT_ID_DIGITS: usize = 8;

#[derive(Subcommand, Debug)]
pub enum Requests {
    /// List the newest requests of all gateways
    #[command(after_help = "Examples:\n  millctl requests list -w\n  millctl requests list --tenant acme --slower-than 2.5")]
    List {
        #[command(flatten)]
        model: OfModel,
        /// Only of this tenant
        #[arg(long)]
        tenant: Option<String>,
        /// Only those that failed, were retried, or were given up while they waited for session admission
        #[arg(long)]
        troubled: bool,
        /// Only those that took at least this long
        #[arg(long, value_name = "SECONDS", value_parser = seconds)]
        slower_than: Option<f64>,
        /// How many to list
        #[arg(long, default_value_t = 20)]
        limit: usize,
        #[command(flatten)]
        ask: Ask,
    },
    /// One request's phases, routing costs, cache hits, KV transfers and retries
    #[command(after_help = "Example:\n  millctl requests show 5d41f0c2")]
    Show {
        /// The id of the request or of its response, the short id that `requests list` shows, or its trace id
        id: String,
        #[command(flatten)]
        ask: Ask,
    },
    /// Accept a quarantined request again
    #[command(after_help = "Example:\n  millctl requests unquarantine ID")]
    Unquarantine {
        /// The id that `millctl doctor` shows
        id: String,
        #[command(flatten)]
        change: Change,
    },
}

pub async fn run(command: Requests) -> Result<()> {
    match command {
        Requests::List { model, tenant, troubled, slower_than, limit, ask } => {
            let slower_than_us = (slower_than.unwrap_or(0.0) * 1e6) as u64;
            let query = RequestsQuery {
                tenant,
                model: model.model,
                limit: Some(limit),
                troubled,
                slower_than_us,
                ..RequestsQuery::default()
            };
            ask.show(Request::Requests(query), listed).await
        }
        Requests::Show { id, ask } => {
            let id = Some(id.trim_start_matches("request/").to_owned());
            ask.show(Request::Requests(RequestsQuery { id, ..RequestsQuery::default() }), shown).await
        }
        Requests::Unquarantine { id, change } => {
            let plan = format!("lift the quarantine of {id}");
            change.apply(&plan, Request::LiftQuarantine { id, here: false }, lifted).await
        }
    }
}

fn lifted(Lifted { id, missing, .. }: &Lifted) -> Page {
    let page = Page::new().line(format_args!("request {id} is accepted again"));
    missing.iter().fold(page, |page, gateway| page.line(format_args!("{gateway} did not answer, and may still refuse it")))
}

pub(crate) const REQUESTS: &[Field<RequestRecord>] = &[
    Field::narrow("AT", |request| cell(&clock(request.at_ms)[.."00:00:00".len()])),
    Field::wide("AT", |request| cell(clock(request.at_ms))),
    Field::narrow("ID", |request| short_id(&request.id)),
    Field::wide("ID", |request| cell(&request.id)),
    Field::new("TENANT", |request| cell(&request.tenant)),
    Field::wide("MODEL", |request| optional(request.model.as_ref())),
    Field::wide("GATEWAY", |request| cell(&request.gateway)),
    Field::wide("ROUTE", |request| cell(route(request))),
    Field::new("PROMPT", |request| cell(request.prompt_tokens)),
    Field::narrow("HIT", hit_rate),
    Field::wide("CACHED", |request| cell(request.cached_tokens)),
    Field::wide("MISS", |request| optional(request.miss_cause.as_ref())),
    Field::wide("OUTPUT", |request| cell(request.output_tokens)),
    Field::new("TTFT", |request| cell(time(request.ttft_us))),
    Field::wide("ITL", |request| cell(time(request.itl_us))),
    Field::new("TOTAL", |request| cell(time(Some(request.total_us)))),
    Field::wide("KV MOVED", |request| size(request.kv_bytes)),
    Field::wide("RETRIES", |request| unwanted(request.retries.into())),
    Field::narrow("OUTCOME", outcome_or_route),
    Field::wide("OUTCOME", outcome),
    Field::wide("TRACE", |request| cell(&request.trace_id)),
];

fn short_id(id: &str) -> Cell {
    cell(id.get(id.len().saturating_sub(SHORT_ID_DIGITS)..).unwrap_or(id))
}

fn hit_rate(request: &RequestRecord) -> Cell {
    let percent = (100 * u64::from(request.cached_tokens)).checked_div(request.prompt_tokens.into());
    optional(percent.map(|percent| format!("{percent} %")))
}

/// The outcome, with the retries or else the route of a request that went well.
fn outcome_or_route(request: &RequestRecord) -> Cell {
    match request.retries {
        _ if request.outcome != "ok" => outcome(request),
        0 => word(format_args!("ok {}", route(request)), true),
        1 => word("ok after 1 retry", false),
        retries => word(format_args!("ok after {retries} retries"), false),
    }
}

/// How a request has ended, or what it waits for.
fn outcome(RequestRecord { outcome, waiting_for, .. }: &RequestRecord) -> Cell {
    let Some(wait) = waiting_for else { return word(outcome, outcome == "ok" || outcome == "running") };
    let node = wait.node.as_ref().map(|node| format!(" ({node})")).unwrap_or_default();
    cell(format_args!("waits for {}{node}", wait_in_words(&wait.reason))).tone(Tone::Warn)
}

/// What a request with this `reason` waits for.
pub(crate) fn wait_in_words(reason: &str) -> &str {
    match reason {
        "session_admission" => "session admission",
        "kv_blocks" => "KV blocks",
        "batch_slot" => "a batch slot",
        "tpot_slo" => "step time within the TPOT SLO",
        "prefill" => "prefill time",
        "history_node" => "the node that has the history",
        other => other,
    }
}

/// The nodes of a request's last attempt.
fn route(request: &RequestRecord) -> String {
    let prefill = or_dash(request.prefill.as_ref());
    if request.prefill == request.decode { prefill } else { format!("{prefill}>{}", or_dash(request.decode.as_ref())) }
}

fn listed(list: &RequestList) -> Page {
    finished(Page::new().fit(COLUMNS).rows(REQUESTS, &list.requests), list)
}

/// A request that failed over has a record on each gateway that is still up.
fn shown(list: &RequestList) -> Page {
    let mut page = Page::new();
    for (at, record) in list.requests.iter().enumerate() {
        page = add_request(if at > 0 { page.line("") } else { page }, record);
    }
    finished(page, list)
}

/// Adds the requests' names, and the gateways that are missing.
fn finished(page: Page, list: &RequestList) -> Page {
    let page = page.with_names("request", list.requests.iter().map(|request| &request.id));
    if list.missing.is_empty() { page } else { page.line(format_args!("no answer from {}", joined(&list.missing))) }
}

fn add_request(page: Page, request: &RequestRecord) -> Page {
    let RequestRecord { tenant, gateway, prompt_tokens, cached_tokens, output_tokens, retries, .. } = request;
    let model = or_dash(request.model.as_ref());
    let adapter = request.adapter.as_ref().map_or(String::new(), |name| format!(", adapter {name}"));
    let resumed = if request.resumed { " (resumed from another gateway)" } else { "" };
    let mut page = page
        .cells([cell(&request.id), outcome(request), cell(format_args!("trace {}", request.trace_id))])
        .line(format_args!("tenant {tenant}, model {model}{adapter}, gateway {gateway}{resumed}"))
        .line(format_args!(
            "{prompt_tokens} prompt tokens ({cached_tokens} cached), {output_tokens} output tokens, {retries} retries"
        ));

    if request.admission_wait_us.is_some() {
        let wait = time(request.admission_wait_us);
        page = page.line(format_args!("It waited for {wait}: the KV caches were full with the histories of older sessions."));
    }
    if let Some(Some(miss)) = &request.cache_miss {
        page = page.line(&miss.explanation);
    }

    let [total, ttft, itl, itl_max] = [Some(request.total_us), request.ttft_us, request.itl_us, request.itl_max_us].map(time);
    page = page.line(format_args!("{total} in all, TTFT {ttft}, inter-token latency {itl} (longest {itl_max})"));
    page = add_waterfall(page, request);
    request.attempts.iter().flatten().fold(page, |page, attempt| add_attempt(page, attempt, request.choices != 1))
}

fn add_waterfall(page: Page, request: &RequestRecord) -> Page {
    let fields: &[Field<(&Phase, String)>] = &[
        Field::new("PHASE", |(phase, _)| cell(&phase.name)),
        Field::new("ATTEMPT", |(phase, _)| optional(phase.attempt)),
        Field::wide("CHOICE", |(phase, _)| optional(phase.choice)),
        Field::new("NODE", |(phase, _)| optional(phase.node.as_ref())),
        Field::new("START", |(phase, _)| cell(time(Some(phase.start_us)))),
        Field::new("TIME", |(phase, _)| cell(time(Some(phase.duration_us)))),
        Field::new("", |(_, bar)| cell(bar)),
    ];
    let rows = Vec::from_iter(request.phases.iter().flatten().map(|phase| (phase, bar(phase, request.total_us))));
    page.rows(fields, &rows)
}

fn add_attempt(page: Page, attempt: &Attempt, several_choices: bool) -> Page {
    let Attempt { attempt: number, prefill, decode, outcome, .. } = attempt;
    let choice = if several_choices { format!(" of choice {}", attempt.choice) } else { String::new() };
    let blamed = attempt.outcome_node.as_ref().map(|node| format!(" ({node})")).unwrap_or_default();
    let cached = Vec::from_iter(attempt.cached.iter().map(|hit| format!("{} tokens on {} ({})", hit.tokens, hit.node, hit.tier)));
    let mut page = page
        .line("")
        .line(format_args!("attempt {number}{choice}: prefill on {prefill}, decode on {decode}: {outcome}{blamed}"))
        .line(format_args!("cached: {}", if cached.is_empty() { "nothing".into() } else { cached.join(", ") }));

    if let Some(transfer) = &attempt.transfer {
        let bytes = bytesize::ByteSize(transfer.bytes);
        let [took, exposed] = [transfer.transfer_us, transfer.exposed_us].map(|us| time(Some(us)));
        let path = if transfer.transport == "shared_memory" { "through shared memory" } else { "over QUIC" };
        page = page.line(format_args!("KV moved: {bytes} in {took}, of which {exposed} after prefill, {path}"));
    }

    let page = page
        .line(format_args!("routing: {}", attempt.routing.reason))
        .line("The router predicted these costs, for its choice and then for the alternatives:");
    add_plans(page, &attempt.routing)
}

fn bar(phase: &Phase, total_us: u64) -> String {
    let column = |us: u64| (us.saturating_mul(AXIS_CHARS) / total_us.max(1)).min(AXIS_CHARS) as usize;
    let first = column(phase.start_us).min(AXIS_CHARS as usize - 1);
    let width = column(phase.start_us.saturating_add(phase.duration_us)).saturating_sub(first).max(1);
    format!("|{}{}{}|", " ".repeat(first), "#".repeat(width), " ".repeat(AXIS_CHARS as usize - first - width))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn a_list_shows_each_route_and_its_transfer() {
        let requests = json!([
            {"prefill": "p-1", "decode": "d-2", "kv_bytes": 3 << 20},
            {"prefill": "d-1", "decode": "d-1", "kv_bytes": 0},
        ]);
        let shown = listed(&from_value(json!({"requests": requests})).unwrap()).render(true, false);
        let lines: Vec<&str> = shown.lines().collect();
        assert!(lines[1].contains(" p-1>d-2 ") && lines[1].contains(" 3.0 MiB "), "{shown}");
        assert!(lines[2].contains(" d-1 ") && !lines[2].contains('>'), "{shown}");
    }

    #[test]
    fn a_list_fits_80_columns_and_loses_no_outcome() {
        let request = |tenant: &str, outcome: &str, waiting_for: Value| {
            json!({"id": format!("chatcmpl-{:032x}", 0x5d41_f0c2_u32), "tenant": tenant, "prefill": "prefill-1", "decode": "decode-1",
                "prompt_tokens": 101_000, "cached_tokens": 100_269, "ttft_us": 420_000, "total_us": 57_731_000, "outcome": outcome,
                "waiting_for": waiting_for})
        };
        let plain = listed(&from_value(json!({"requests": [request("acme", "ok", Value::Null)]})).unwrap()).render(false, false);
        assert!(plain.ends_with("00:00:00  5d41f0c2  acme    101000  99 %  420 ms  57.7 s  ok prefill-1>decode-1\n"), "{plain}");

        let waiting = request(&"long-".repeat(12), "running", json!({"reason": "tpot_slo", "node": "decode-1"}));
        let shown = listed(&from_value(json!({"requests": [waiting]})).unwrap()).render(false, false);
        assert!(shown.ends_with("\n  waits for step time within the TPOT SLO (decode-1)\n"), "{shown}");
        assert!(shown.lines().all(|line| line.chars().count() <= COLUMNS), "{shown}");
    }

    #[test]
    fn a_bar_stays_on_its_axis_and_is_never_empty() {
        let bar = |start_us: u64, duration_us: u64| {
            let bar = bar(&Phase { start_us, duration_us, ..Phase::default() }, 4000);
            assert_eq!(bar.len(), 42, "{bar}");
            (bar.find('#').unwrap() - 1, bar.matches('#').count())
        };
        assert_eq!([bar(0, 0), bar(1000, 2000), bar(4000, 0), bar(3000, 9000)], [(0, 1), (10, 20), (39, 1), (30, 10)]);
    }
}
