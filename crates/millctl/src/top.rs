//! `millctl top`: the cluster as it works, redrawn every second until `q`; one print when standard output is no terminal.
//!
//! Rates are differences of counters that only grow, between two looks; here they become lines. [`terminal`] is the screen.

mod history;
mod tenants;
mod terminal;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytesize::ByteSize;
use clap::Args;
use millrace_admin::Request;
use millrace_admin::health::{Figures, TransferTotals};
use millrace_admin::members::Member;
use millrace_admin::nodes::{Blocks, Node};
use millrace_admin::requests::{RequestList, RequestRecord, RequestsQuery};
use millrace_admin::status::Status;
use millrace_files::units::duration;

use self::history::History;
use self::terminal::{Key, Screen};
use super::bottlenecks::overloads;
use super::cluster::{add_unknown, heading, quorum};
use super::output::{Line, colours_wanted, write_out};
use super::requests::{COLUMNS, REQUESTS};
use super::table::{Cell, Field, Page, Tone, cell, optional, variant, word};

/// Characters of a bar.
const BAR: usize = 10;
const REQUESTS_SHOWN: usize = 5;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl top --interval 0.5\n  millctl top --once")]
pub struct TopArgs {
    #[command(flatten)]
    which: super::context::Which,
    /// Seconds between updates
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS", value_parser = super::output::seconds)]
    interval: f64,
    /// Measure for one interval, print once and exit
    #[arg(long)]
    once: bool,
}

/// A look at the cluster.
struct Look {
    at: Instant,
    status: Status,
    /// The newest requests, oldest first.
    requests: Vec<RequestRecord>,
}

pub async fn run(args: TopArgs) -> Result<()> {
    let interval = Duration::from_secs_f64(args.interval);
    let terminal = std::io::stdout().is_terminal();
    Line::with(&args.which, async |line| {
        let first = look(line).await?;
        if !args.once && terminal && std::io::stdin().is_terminal() {
            return watch(line, &Screen::open()?, first, interval).await;
        }
        tokio::time::sleep(interval).await;
        let second = look(line).await?;
        write_out(&page(&first, &second, &History::default()).render(false, terminal && colours_wanted())).map(drop)
    })
    .await
}

async fn watch(line: &mut Line, screen: &Screen, mut last: Look, interval: Duration) -> Result<()> {
    let (mut keys, mut pause) = (terminal::keys(), interval);
    let mut history = History::default();
    let mut page_shown = page(&last, &last, &history);
    loop {
        screen.draw(&page_shown.render(false, colours_wanted()))?;
        let next = async {
            tokio::time::sleep(pause).await;
            look(line).await
        };
        // Keys count while nobody answers, too.
        let next = tokio::select! {
            key = keys.recv() => match key {
                Some(Key::Other) => {
                    pause = Duration::ZERO;
                    continue;
                }
                _ => return Ok(()),
            },
            next = next => next,
        };
        pause = interval;
        match next {
            Ok(next) => {
                let members = &next.status.members;
                history.push(running(members), Rates::between(&last, &next, members).output_tokens_s);
                page_shown = page(&last, &next, &history);
                last = next;
            }
            // A cluster that is being restarted comes back; what was last seen stays, and says so.
            Err(error) => {
                page_shown = page(&last, &last, &history).cells([cell(format_args!("no answer: {error:#}")).tone(Tone::Bad)])
            }
        }
    }
}

async fn look(line: &mut Line) -> Result<Look> {
    let status = line.ask(&Request::Status).await?;
    let at = Instant::now();
    // The rest of the page is of use without the requests.
    let newest = Request::Requests(RequestsQuery { limit: Some(REQUESTS_SHOWN), recent: true, ..RequestsQuery::default() });
    let listed: RequestList = line.ask(&newest).await.unwrap_or_default();
    Ok(Look { at, status, requests: listed.requests })
}

/// Counts a second, and shares.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Rates {
    requests_s: f64,
    failed_s: f64,
    prompt_tokens_s: f64,
    output_tokens_s: f64,
    /// How much of the prompts was cached, per cent; `None` without a prompt.
    hit: Option<f64>,
    /// Mean time to the first token; `None` without one.
    ttft_us: Option<f64>,
}

/// A gateway's counters. Its `traffic` counts each input and choice of a request, so requests are taken from `http_requests`.
fn traffic(member: &Member) -> Option<Figures> {
    let requests = member.health.http_requests;
    member.reachable.then_some(Figures { ended: requests.completed, failed: requests.failed, ..member.health.traffic })
}

fn running(members: &[Member]) -> u64 {
    members.iter().filter_map(open_requests).sum()
}

fn open_requests(member: &Member) -> Option<u64> {
    member.reachable.then_some(member.health.http_requests.open)
}

/// Whether all is well, or what is not.
fn health(status: &Status) -> Cell {
    if !status.quorum {
        return quorum(status);
    }
    let gateways = status.members.iter().filter(|member| !member.is_well());
    let nodes = status.nodes.iter().filter(|node| node.is_missing());
    let models = status.models.iter().filter(|model| !model.ready);
    let counts = [
        (models.count(), "model", "not ready"),
        (gateways.count(), "gateway", "down"),
        (nodes.count(), "node", "not serving"),
        (overloads(&status.members).len(), "model", "overloaded"),
    ];
    let problems = counts.iter().filter(|(count, ..)| *count > 0);
    let problems =
        Vec::from_iter(problems.map(|(count, noun, state)| format!("{count} {noun}{} {state}", if *count > 1 { "s" } else { "" })));
    if problems.is_empty() { cell("healthy").tone(Tone::Good) } else { cell(problems.join(", ")).tone(Tone::Bad) }
}

impl Rates {
    /// Of some gateways of the later look. One that did not answer before has done nothing that we saw.
    fn between(before: &Look, now: &Look, members: &[Member]) -> Self {
        let done = |member: &Member| Some(traffic(member)?.since(traffic(earlier(before, member)?)?));
        let seconds = now.at.saturating_duration_since(before.at).as_secs_f64();
        Self::of(members.iter().filter_map(done).fold(Figures::default(), Figures::plus), seconds)
    }

    fn of(done: Figures, seconds: f64) -> Self {
        let a_second = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        let share = |part: u64, whole: u64| (whole > 0).then(|| part as f64 / whole as f64);
        Self {
            requests_s: a_second(done.ended),
            failed_s: a_second(done.failed),
            prompt_tokens_s: a_second(done.prompt_tokens),
            output_tokens_s: a_second(done.output_tokens),
            hit: share(done.cached_tokens, done.prompt_tokens).map(|share| share * 100.0),
            ttft_us: share(done.first_token_us, done.first_tokens),
        }
    }
}

const NODES: &[Field<Node>] = &[
    Field::new("NODE", |node| cell(&node.name)),
    Field::new("KIND", |node| cell(&node.kind)),
    Field::new("STATE", |node| word(node.state.as_str(), node.usable)),
    Field::new("RUNNING", |node| cell(node.running)),
    Field::new("WAITING", |node| cell(node.waiting)),
    Field::new("QUEUED", |node| cell(node.queued_tokens)),
    Field::new("POOL", |node| bar(&node.blocks)),
    Field::new("IN USE", |node| share_in_use(&node.blocks)),
];

/// The pool: `#` in use, `+` cached and free on demand, `.` free.
fn bar(blocks: &Blocks) -> Cell {
    let (Some(in_use), Some(evictable)) = (blocks.in_use, blocks.evictable) else { return cell("?".repeat(BAR)) };
    let total = blocks.total.max(1);
    let cells = |blocks: u64| (blocks.min(total) as usize * BAR).div_ceil(total as usize).min(BAR);
    let used = cells(in_use);
    let held = cells(in_use + evictable).max(used) - used;
    let text = "#".repeat(used) + &"+".repeat(held) + &".".repeat(BAR - used - held);
    cell(text).tone(if used == BAR { Tone::Warn } else { Tone::Plain })
}

fn share_in_use(blocks: &Blocks) -> Cell {
    optional(blocks.in_use.map(|in_use| format!("{} %", in_use * 100 / blocks.total.max(1))))
}

/// A gateway as an earlier look saw it, if it answered then.
fn earlier<'a>(before: &'a Look, member: &Member) -> Option<&'a Member> {
    before.status.members.iter().find(|earlier| earlier.name == member.name && earlier.reachable)
}

/// The KV transfers between two looks.
fn transfers(before: &Look, now: &Look, seconds: f64) -> String {
    let answering = || now.status.members.iter().filter(|member| member.reachable);
    let ever = answering().map(|member| member.health.kv_transfers.count).fold(0, u64::saturating_add);
    let growth = |total: fn(&TransferTotals) -> u64| {
        let of_gateway = |member: &Member| {
            let now = total(&member.health.kv_transfers);
            // A gateway that has restarted counts from 0.
            Some(now.checked_sub(total(&earlier(before, member)?.health.kv_transfers)).unwrap_or(now) as f64)
        };
        answering().filter_map(of_gateway).fold(0.0, |sum, grown| sum + grown)
    };
    let count = growth(|totals| totals.count);
    let bytes = growth(|totals| totals.bytes);
    let exposed_us = growth(|totals| totals.exposed_us);

    let a_second = |amount: f64| if seconds > 0.0 { amount / seconds } else { 0.0 };
    let exposed = if count > 0.0 { duration(exposed_us / count / 1e3) } else { "-".into() };
    let rate = ByteSize(a_second(bytes) as u64);
    format!("KV transfers {:.1}/s, {ever} ever   {rate}/s   after prefill {exposed}", a_second(count))
}

fn add_gateways(page: Page, before: &Look, now: &Look) -> Page {
    let fields: &[Field<(&Member, Rates)>] = &[
        Field::new("GATEWAY", |(member, _)| cell(&member.name)),
        Field::new("ROLE", |(member, _)| word(variant(&member.role), member.reachable)),
        Field::new("RUNNING", |(member, _)| optional(open_requests(member))),
        Field::new("REQ/S", |(_, rates)| cell(format_args!("{:.1}", rates.requests_s))),
        Field::new("TOKENS/S", |(_, rates)| cell(format_args!("{:.1}", rates.output_tokens_s))),
        Field::new("HIT %", |(_, rates)| optional(rates.hit.map(|hit| format!("{hit:.1}")))),
        Field::new("TTFT", |(_, rates)| optional(rates.ttft_us.map(|us| duration(us / 1e3)))),
        Field::new("LAG", |(member, _)| optional(member.lag)),
    ];
    let rows = now.status.members.iter().map(|member| (member, Rates::between(before, now, std::slice::from_ref(member))));
    page.rows(fields, &Vec::from_iter(rows))
}

fn page(before: &Look, now: &Look, history: &History) -> Page {
    let seconds = now.at.saturating_duration_since(before.at).as_secs_f64();
    let status = &now.status;
    let members = &status.members;
    let all = Rates::between(before, now, members);
    let ever = members.iter().filter_map(traffic).fold(Figures::default(), Figures::plus);
    let running = running(members);
    let share = |hit: Option<f64>| hit.map_or("-".into(), |hit| format!("{hit:.1} %"));
    let (hit, hit_ever) = (share(all.hit), share(Rates::of(ever, 0.0).hit));
    let ttft = all.ttft_us.map_or("-".into(), |us| duration(us / 1e3));
    let page = Page::new()
        .fit(COLUMNS)
        .cells([health(status)].into_iter().chain(heading(status)))
        .line(format_args!(
            "running {running}   {:.1} requests/s   {:.1} failed/s   ended {}   failed {}",
            all.requests_s, all.failed_s, ever.ended, ever.failed
        ))
        .line(format_args!("prompt {:.0} tokens/s   output {:.1} tokens/s", all.prompt_tokens_s, all.output_tokens_s))
        .line(format_args!("cache hit {hit} now, {hit_ever} ever   first token {ttft}"));
    let page = page.line(transfers(before, now, seconds));
    let overloads = Vec::from_iter(overloads(members).iter().map(ToString::to_string));
    let lines = overloads.iter().flat_map(|overload| overload.rsplit_once("; ").into_iter().flat_map(<[_; 2]>::from));
    let page = lines.fold(page, |page, line| page.cells([cell(line).tone(Tone::Warn)]));
    let page = super::sessions::add_lines(history.add_lines(page), &status.sessions);
    let page = add_gateways(add_unknown(page, &status.unknown), before, now);
    let page = tenants::add_table(page, &status.tenants).rows(NODES, &status.nodes);
    if now.requests.is_empty() { page } else { page.rows(REQUESTS, now.requests.iter().rev()) }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn look(at: Instant, ended: u64, output: u64) -> Look {
        let traffic = json!({"ended": ended, "prompt_tokens": ended * 100, "cached_tokens": ended * 25, "output_tokens": output,
            "first_tokens": ended, "first_token_us": ended * 8000});
        let node = json!({"name": "prefill-1", "kind": "prefill", "state": "up", "usable": true, "blocks": {"total": 32, "in_use": 8, "evictable": 8, "free": 16}});
        let members = json!([{"name": "c-1", "role": "leader", "reachable": true, "http_requests": {"open": 3, "completed": ended}, "traffic": traffic,
            "kv_transfers": {"count": ended, "bytes": ended << 20, "exposed_us": ended * 3000}}, {"name": "c-2", "role": "unknown"}]);
        let status =
            json!({"cluster": "x", "models": [{"name": "m", "ready": true}], "quorum": true, "members": members, "nodes": [node]});
        Look { at, status: from_value(status).unwrap(), requests: Vec::new() }
    }

    fn page(before: &Look, now: &Look) -> Page {
        super::page(before, now, &History::default())
    }

    #[test]
    fn health_comes_first_long_names_fit_and_a_request_of_many_inputs_counts_once() {
        let mut now = look(Instant::now(), 26, 0);
        now.status.models[0].name = "meta-llama/Llama-3.3-70B-Instruct".into();
        now.status.cluster = "production-millrace-europe-west".into();
        now.status.nodes[0].name = "production-millrace-llama-70b-prefill-7d9f8b6c5d-x01kp".into();
        now.status.members[0].health.http_requests.completed = 3;
        now.requests = from_value(json!([{"id": "chatcmpl-5d41f0c2", "outcome": "ok", "total_us": 57_731_000}])).unwrap();

        let text = page(&now, &now).render(false, false);
        assert!(text.starts_with("1 gateway down   cluster production") && text.contains("ended 3 "), "{text}");
        assert!(text.contains("-x01kp  prefill") && text.contains("5d41f0c2") && text.contains("57.7 s"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= COLUMNS), "{text}");
    }

    #[test]
    fn two_looks_make_rates() {
        let now = Instant::now();
        let text = page(&look(now, 10, 1000), &look(now + Duration::from_secs(2), 14, 1300)).render(false, false);
        for line in [
            "running 3   2.0 requests/s   0.0 failed/s   ended 14   failed 0",
            "prompt 200 tokens/s   output 150.0 tokens/s",
            "cache hit 25.0 % now, 25.0 % ever   first token 8.0 ms",
            "KV transfers 2.0/s, 14 ever   2.0 MiB/s   after prefill 3.0 ms",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{text}");
        }
        assert!(text.contains("###++.....") && text.ends_with("25 %\n"), "{text}");
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        let silent: Vec<&str> = text.lines().find(|line| line.starts_with("c-2")).unwrap().split_whitespace().collect();
        assert_eq!(silent, ["c-2", "unknown", "-", "0.0", "0.0", "-", "-", "-"]);
    }

    #[test]
    fn one_look_has_no_rates_and_no_figure_is_no_crash() {
        let now = Instant::now();
        let text = page(&look(now, 10, 1000), &look(now, 10, 1000)).render(false, false);
        assert!(text.contains("0.0 requests/s") && text.contains("cache hit - now"), "{text}");
        assert_eq!(
            bar(&from_value(json!({"total": 0, "in_use": 9, "evictable": 9})).unwrap()),
            cell("#".repeat(BAR)).tone(Tone::Warn)
        );
    }
}
