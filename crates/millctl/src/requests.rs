//! `millctl requests`: the requests of any period, and where the time of one went.

use std::collections::BTreeSet;

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::requests::{Attempt, Gap, Lifted, Neighbor, Phase, RequestList, RequestRecord, RequestsQuery};

use super::bottlenecks::in_words;
use super::dates::{now_ms, parse_moment, rfc3339_ms};
use super::output::{Ask, Change, Line, seconds};
use super::prompt::OfModel;
use super::route::{add_plans, clock};
use super::table::{Cell, Field, Page, Tone, cell, joined, optional, or_dash, size, time, unwanted, word};

/// Characters of a waterfall's time axis.
const AXIS_CHARS: u64 = 40;
/// The width of a list.
pub(crate) const COLUMNS: usize = 80;
/// The end of an id that a list shows, and that `requests show` takes.
const SHORT_ID_DIGITS: usize = 8;
/// The requests in one answer. A longer list takes several.
const PAGE_MAX: usize = 2048;
const DAY_MS: u64 = 86_400_000;

#[derive(Subcommand, Debug)]
pub enum Requests {
    /// List the newest requests of all gateways
    #[command(after_help = "Examples:\n  millctl requests list -w\n  millctl requests list --tenant acme --slower-than 2.5\n  \
                            millctl requests list --since 2027-01-31T10:10Z --until 2027-01-31T10:20Z --troubled")]
    List {
        #[command(flatten)]
        model: OfModel,
        /// Only of this tenant
        #[arg(long)]
        tenant: Option<String>,
        /// Only those that arrived from this time on: RFC 3339, a date, or a time ago such as 90m. Without a zone it is UTC
        #[arg(long, value_name = "TIME", value_parser = parse_moment)]
        since: Option<u64>,
        /// Only those that arrived before this time
        #[arg(long, value_name = "TIME", value_parser = parse_moment)]
        until: Option<u64>,
        /// Only those that failed, missed their SLO, were retried, or were given up while they waited for session admission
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
    /// One request's waits, phases, neighbors, routing costs, cache hits, KV transfers and retries
    #[command(after_help = "Example:\n  millctl requests show 5d41f0c2")]
    Show {
        /// The id of the request or of its response, the short id that `requests list` shows, its trace id, or the client's X-Request-Id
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
        Requests::List { model, tenant, since, until, troubled, slower_than, limit, ask } => {
            let slower_than_us = (slower_than.unwrap_or(0.0) * 1e6) as u64;
            let query = RequestsQuery {
                tenant,
                model: model.model,
                since_ms: since,
                until_ms: until,
                troubled,
                slower_than_us,
                ..RequestsQuery::default()
            };
            let is_period = since.or(until).is_some();
            let page = |list: &RequestList| listed(list, Footer { now_ms: now_ms(), limit: is_period.then_some(limit) });
            ask.show_of(async |line: &mut Line| newest(line, query.clone(), limit).await, page).await.map(drop)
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

/// The newest requests, in as many answers as it takes.
async fn newest(line: &mut Line, mut query: RequestsQuery, limit: usize) -> Result<RequestList> {
    let mut all = RequestList::default();
    let mut seen = BTreeSet::new();
    loop {
        query.limit = Some(limit.min(PAGE_MAX));
        let RequestList { missing, requests, gaps, .. } = line.ask(&Request::Requests(query.clone())).await?;
        all.missing = BTreeSet::from_iter(all.missing.into_iter().chain(missing)).into_iter().collect();
        let new_gaps = Vec::from_iter(gaps.into_iter().filter(|gap| !all.gaps.contains(gap)));
        all.gaps.extend(new_gaps);

        // The next answer begins with the millisecond that this one ends in, since it may have more requests.
        query.until_ms = requests.first().map(|oldest| oldest.at_ms + 1);
        let count = all.requests.len();
        all.requests.extend(requests.into_iter().rev().filter(|own| seen.insert((own.at_ms, own.id.clone(), own.gateway.clone()))));
        if limit <= PAGE_MAX || all.requests.len() >= limit || all.requests.len() == count {
            all.requests.truncate(limit);
            all.requests.reverse();
            return Ok(all);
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
    Field::wide("BOTTLENECK", |request| optional(request.bottleneck.as_ref())),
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
        0 if request.met_slo == Some(false) => word(format_args!("late {}", route(request)), false),
        0 => word(format_args!("ok {}", route(request)), true),
        1 => word("ok after 1 retry", false),
        retries => word(format_args!("ok after {retries} retries"), false),
    }
}

/// How a request has ended, or what it waits for.
fn outcome(RequestRecord { outcome, waiting_for, .. }: &RequestRecord) -> Cell {
    let Some(wait) = waiting_for else { return word(outcome, outcome == "ok" || outcome == "running") };
    let node = wait.node.as_ref().map(|node| format!(" ({node})")).unwrap_or_default();
    cell(format_args!("waits for {}{node}", in_words(&wait.reason))).tone(Tone::Warn)
}

pub(crate) fn gap_in_words(gateway: &str, Gap { since_ms, until_ms, records, cause, .. }: &Gap) -> String {
    let records = records.map_or_else(|| "the records".to_owned(), |count| format!("{count} records"));
    let since = if *since_ms == 0 { String::new() } else { format!(" from {}", rfc3339_ms(*since_ms)) };
    format!("{gateway} lacks {records}{since} up to {}: {cause}", rfc3339_ms(*until_ms))
}

/// The nodes of a request's last attempt.
fn route(request: &RequestRecord) -> String {
    let prefill = or_dash(request.prefill.as_ref());
    if request.prefill == request.decode { prefill } else { format!("{prefill}>{}", or_dash(request.decode.as_ref())) }
}

/// What decides the line below a list.
#[derive(Clone, Copy, Default)]
struct Footer {
    now_ms: u64,
    /// Set if a period was asked for.
    limit: Option<usize>,
}

fn listed(list: &RequestList, footer: Footer) -> Page {
    let mut page = Page::new().fit(COLUMNS).rows(REQUESTS, &list.requests);

    // The rows have only the time of day.
    if let Some((oldest, newest)) = list.requests.first().zip(list.requests.last())
        && (footer.limit.is_some() || oldest.at_ms / DAY_MS != footer.now_ms / DAY_MS)
    {
        let more = if footer.limit == Some(list.requests.len()) { "; raise --limit for earlier ones" } else { "" };
        page = page.line(format_args!("{} to {}{more}", rfc3339_ms(oldest.at_ms), rfc3339_ms(newest.at_ms)));
    }
    finished(page, list)
}

/// A request that failed over has a record on each gateway that is still up.
fn shown(list: &RequestList) -> Page {
    let mut page = Page::new();
    for (at, record) in list.requests.iter().enumerate() {
        page = add_request(if at > 0 { page.line("") } else { page }, record);
    }
    finished(page, list)
}

/// Adds the requests' names, and what is missing.
fn finished(page: Page, list: &RequestList) -> Page {
    let page = page.with_names("request", list.requests.iter().map(|request| &request.id));
    let page = list.gaps.iter().fold(page, |page, gap| page.line(gap_in_words(&gap.gateway, gap)));
    if list.missing.is_empty() { page } else { page.line(format_args!("no answer from {}", joined(&list.missing))) }
}

fn add_request(page: Page, request: &RequestRecord) -> Page {
    let RequestRecord { tenant, gateway, prompt_tokens, cached_tokens, output_tokens, retries, .. } = request;
    let model = or_dash(request.model.as_ref());
    let adapter = request.adapter.as_ref().map_or(String::new(), |name| format!(", adapter {name}"));
    let resumed = if request.resumed { " (resumed from another gateway)" } else { "" };
    let client_id = request.client_request_id.as_ref().map_or(String::new(), |id| format!(", X-Request-Id {id}"));
    let mut page = page
        .cells([cell(&request.id), outcome(request), cell(format_args!("trace {}", request.trace_id))])
        .line(format_args!("tenant {tenant}, model {model}{adapter}, gateway {gateway}{resumed}"))
        .line(format_args!("arrived {}{client_id}", rfc3339_ms(request.at_ms)))
        .line(format_args!(
            "{prompt_tokens} prompt tokens ({cached_tokens} cached), {output_tokens} output tokens, {retries} retries"
        ));

    page = causes(request).into_iter().fold(page, Page::line);
    if let Some(Some(miss)) = &request.cache_miss {
        page = page.line(&miss.explanation);
    }

    let [total, ttft, itl, itl_max] = [Some(request.total_us), request.ttft_us, request.itl_us, request.itl_max_us].map(time);
    page = page.line(format_args!("{total} in all, TTFT {ttft}, inter-token latency {itl} (longest {itl_max})"));
    page = add_waterfall(page, request);
    page = add_neighbors(page, request.neighbors.as_deref().unwrap_or_default());
    request.attempts.iter().flatten().fold(page, |page, attempt| add_attempt(page, attempt, request.choices != 1))
}

/// A sentence for its refusal, its SLO and each of its waits.
fn causes(request: &RequestRecord) -> Vec<String> {
    let mut sentences = Vec::from_iter(request.refusal.iter().map(|refusal| format!("It was refused: {refusal}.")));
    if let Some(has_met_slo) = request.met_slo {
        let limits = [("TTFT", request.slo_ttft_us), ("TPOT", request.slo_tpot_us)];
        let limits = Vec::from_iter(limits.iter().filter(|(_, us)| us.is_some()).map(|(name, us)| format!("{name} {}", time(*us))));
        sentences.push(format!("It {} its SLO ({}).", if has_met_slo { "met" } else { "missed" }, limits.join(", ")));
    }
    sentences.extend(request.bottleneck.iter().map(|name| format!("The bottleneck was {}.", in_words(name))));

    for wait in &request.waits {
        let duration = time(Some(wait.duration_us));
        let node = wait.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
        sentences.push(match wait.reason.as_str() {
            "session_admission" => {
                format!("It waited for {duration}: the KV caches were full with the histories of older sessions.")
            }
            reason => format!("It waited {duration} at the gateway for {}{node}.", in_words(reason)),
        });
    }
    sentences
}

fn add_neighbors(page: Page, neighbors: &[Neighbor]) -> Page {
    const FIELDS: &[Field<Neighbor>] = &[
        Field::new("NODE", |neighbor| cell(&neighbor.node)),
        Field::new("TENANT", |neighbor| cell(&neighbor.tenant)),
        Field::new("REQUESTS", |neighbor| cell(neighbor.requests)),
        Field::new("UNCACHED", |neighbor| cell(neighbor.uncached_tokens)),
        Field::new("OUTPUT", |neighbor| cell(neighbor.output_tokens)),
    ];
    if neighbors.is_empty() { page } else { page.line("").line("Other requests on its nodes meanwhile:").rows(FIELDS, neighbors) }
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

    // A record from the disk has only the prediction.
    if attempt.routing.is_empty() {
        return page.line(format_args!("routing: predicted TTFT {}", time(Some(attempt.routing.cost.ttft_us))));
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
        let shown = listed(&from_value(json!({"requests": requests})).unwrap(), Footer::default()).render(true, false);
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
        let plain = listed(&from_value(json!({"requests": [request("acme", "ok", Value::Null)]})).unwrap(), Footer::default())
            .render(false, false);
        assert!(plain.ends_with("00:00:00  5d41f0c2  acme    101000  99 %  420 ms  57.7 s  ok prefill-1>decode-1\n"), "{plain}");

        let waiting = request(&"long-".repeat(12), "running", json!({"reason": "tpot_slo", "node": "decode-1"}));
        let shown = listed(&from_value(json!({"requests": [waiting]})).unwrap(), Footer::default()).render(false, false);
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
