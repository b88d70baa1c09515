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
use millrace_files::units::duration;
use serde::Deserialize;
use serde_json::{Value, json};

use self::history::History;
use self::terminal::{Key, Screen};
use super::cluster::{heading, quorum, unknown};
use super::output::{Line, colours_wanted, write_out};
use super::requests::{COLUMNS, REQUESTS};
use super::table::{Cell, Column, Page, Tone, cell, column, list, text, time, word};
use millrace_api::traffic::Figures;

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
    status: Value,
    /// The newest requests, oldest first.
    requests: Value,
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
                let members = list(&next.status["members"]);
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
    let status = line.ask(&json!({"q": "status"})).await?;
    let at = Instant::now();
    // The rest of the page is still of use if this is refused, as by a release that keeps no requests.
    let mut listed = line.ask(&json!({"q": "requests", "limit": REQUESTS_SHOWN})).await.unwrap_or_default();
    Ok(Look { at, status, requests: listed["requests"].take() })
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
fn traffic(member: &Value) -> Option<Figures> {
    let mut figures = Figures::deserialize(&member["traffic"]).ok()?;
    figures.ended = member["http_requests"]["completed"].as_u64().unwrap_or(figures.ended);
    figures.failed = member["http_requests"]["failed"].as_u64().unwrap_or(figures.failed);
    Some(figures)
}

fn running(members: &[Value]) -> u64 {
    members.iter().filter_map(open_requests).sum()
}

fn open_requests(member: &Value) -> Option<u64> {
    member["http_requests"]["open"].as_u64().or(member["requests"].as_u64())
}

/// Whether all is well, or what is not.
fn health(status: &Value) -> Cell {
    if status["quorum"] != true {
        return quorum(status);
    }
    let gateways = list(&status["members"]).iter().filter(|member| member["reachable"] != true || !member["failure"].is_null());
    let nodes = list(&status["nodes"]).iter().filter(|node| node["usable"] != true && node["state"] != "left");
    let models = list(&status["models"]).iter().filter(|model| model["ready"] == false);
    let counts =
        [(models.count(), "model", "not ready"), (gateways.count(), "gateway", "down"), (nodes.count(), "node", "not serving")];
    let problems = counts.iter().filter(|(count, ..)| *count > 0);
    let problems =
        Vec::from_iter(problems.map(|(count, noun, state)| format!("{count} {noun}{} {state}", if *count > 1 { "s" } else { "" })));
    if problems.is_empty() { cell("healthy").tone(Tone::Good) } else { cell(problems.join(", ")).tone(Tone::Bad) }
}

impl Rates {
    /// Of some gateways of the later look. One that did not answer before has done nothing that we saw.
    fn between(before: &Look, now: &Look, members: &[Value]) -> Self {
        let done = |member: &Value| Some(traffic(member)?.since(traffic(earlier(before, member)?)?));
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

const GATEWAYS: &[Column] = &[
    column("GATEWAY", "member.name"),
    column("ROLE", "member").by(|member| word(text(&member["role"]), member["reachable"] == true)),
    column("RUNNING", "running"),
    column("REQ/S", "requests_s"),
    column("TOKENS/S", "tokens_s"),
    column("HIT %", "hit"),
    column("TTFT", "ttft_us").by(time),
    column("LAG", "member.lag"),
];

const NODES: &[Column] = &[
    column("NODE", "name"),
    column("KIND", "kind"),
    column("STATE", "").by(|node| word(text(&node["state"]), node["usable"] == true)),
    column("RUNNING", "running"),
    column("WAITING", "waiting"),
    column("QUEUED", "queued_tokens"),
    column("POOL", "blocks").by(bar),
    column("IN USE", "blocks").by(share_in_use),
];

/// The pool: `#` in use, `+` cached and free on demand, `.` free.
fn bar(blocks: &Value) -> Cell {
    let count = |field: &str| blocks[field].as_u64();
    let (Some(in_use), Some(evictable)) = (count("in_use"), count("evictable")) else { return cell("?".repeat(BAR)) };
    let total = count("total").unwrap_or(0).max(1);
    let cells = |blocks: u64| (blocks.min(total) as usize * BAR).div_ceil(total as usize).min(BAR);
    let used = cells(in_use);
    let held = cells(in_use + evictable).max(used) - used;
    let text = "#".repeat(used) + &"+".repeat(held) + &".".repeat(BAR - used - held);
    cell(text).tone(if used == BAR { Tone::Warn } else { Tone::Plain })
}

fn share_in_use(blocks: &Value) -> Cell {
    let counts = blocks["in_use"].as_u64().zip(blocks["total"].as_u64());
    cell(counts.map_or("-".into(), |(in_use, total)| format!("{} %", in_use * 100 / total.max(1))))
}

/// A gateway as an earlier look saw it.
fn earlier<'a>(before: &'a Look, member: &Value) -> Option<&'a Value> {
    list(&before.status["members"]).iter().find(|earlier| earlier["name"] == member["name"])
}

/// The KV transfers between two looks. `None` if no gateway counts them, as those of releases up to 0.7.0 do not.
fn transfers(before: &Look, now: &Look, seconds: f64) -> Option<String> {
    let members = list(&now.status["members"]);
    let total = |member: &Value, field: &str| member["kv_transfers"][field].as_u64();
    let ever = members.iter().filter_map(|member| total(member, "count")).reduce(u64::saturating_add)?;
    let [count, bytes, exposed_us] = ["count", "bytes", "exposed_us"].map(|field| {
        let grown = |member: &Value| {
            let now = total(member, field)?;
            // A gateway that has restarted counts from 0.
            Some(now.checked_sub(total(earlier(before, member)?, field)?).unwrap_or(now) as f64)
        };
        members.iter().filter_map(grown).fold(0.0, |sum, grown| sum + grown)
    });

    let a_second = |amount: f64| if seconds > 0.0 { amount / seconds } else { 0.0 };
    let exposed = if count > 0.0 { duration(exposed_us / count / 1e3) } else { "-".into() };
    let rate = ByteSize(a_second(bytes) as u64);
    Some(format!("KV transfers {:.1}/s, {ever} ever   {rate}/s   after prefill {exposed}", a_second(count)))
}

fn page(before: &Look, now: &Look, history: &History) -> Page {
    let seconds = now.at.saturating_duration_since(before.at).as_secs_f64();
    let (status, members) = (&now.status, list(&now.status["members"]));
    let all = Rates::between(before, now, members);
    let ever = members.iter().filter_map(traffic).fold(Figures::default(), Figures::plus);
    let gateway = |member: &Value| {
        let Rates { requests_s, output_tokens_s, hit, ttft_us, .. } = Rates::between(before, now, std::slice::from_ref(member));
        json!({
            "member": member, "requests_s": format!("{requests_s:.1}"), "tokens_s": format!("{output_tokens_s:.1}"),
            "hit": hit.map(|hit| format!("{hit:.1}")), "ttft_us": ttft_us, "running": open_requests(member),
        })
    };
    let gateways: Vec<Value> = members.iter().map(gateway).collect();
    let head = ["cluster", "model"].map(|field| heading(status, field));
    let running = running(members);
    let share = |hit: Option<f64>| hit.map_or("-".into(), |hit| format!("{hit:.1} %"));
    let (hit, hit_ever) = (share(all.hit), share(Rates::of(ever, 0.0).hit));
    let ttft = all.ttft_us.map_or("-".into(), |us| duration(us / 1e3));
    let page = Page::new()
        .fit(COLUMNS)
        .cells([health(status)].into_iter().chain(head))
        .line(format_args!(
            "running {running}   {:.1} requests/s   {:.1} failed/s   ended {}   failed {}",
            all.requests_s, all.failed_s, ever.ended, ever.failed
        ))
        .line(format_args!("prompt {:.0} tokens/s   output {:.1} tokens/s", all.prompt_tokens_s, all.output_tokens_s))
        .line(format_args!("cache hit {hit} now, {hit_ever} ever   first token {ttft}"));
    let page = transfers(before, now, seconds).into_iter().fold(page, Page::line);
    let page = super::sessions::add_lines(history.add_lines(page), status);
    let page = unknown(page, status).table(GATEWAYS, &gateways);
    let page = tenants::add_table(page, status).table(NODES, list(&status["nodes"]));
    if list(&now.requests).is_empty() { page } else { page.table(REQUESTS, list(&now.requests).iter().rev()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(at: Instant, ended: u64, output: u64) -> Look {
        let traffic = json!({"ended": ended, "prompt_tokens": ended * 100, "cached_tokens": ended * 25, "output_tokens": output,
            "first_tokens": ended, "first_token_us": ended * 8000});
        let node = json!({"name": "prefill-1", "kind": "prefill", "state": "up", "usable": true, "blocks": {"total": 32, "in_use": 8, "evictable": 8, "free": 16}});
        let members = json!([{"name": "c-1", "role": "leader", "reachable": true, "requests": 3, "traffic": traffic,
            "kv_transfers": {"count": ended, "bytes": ended << 20, "exposed_us": ended * 3000}}, {"name": "c-2", "role": "unknown"}]);
        let status = json!({"cluster": "x", "model": "m", "quorum": true, "members": members, "nodes": [node]});
        Look { at, status, requests: Value::Null }
    }

    fn page(before: &Look, now: &Look) -> Page {
        super::page(before, now, &History::default())
    }

    #[test]
    fn health_comes_first_long_names_fit_and_a_request_of_many_inputs_counts_once() {
        let mut now = look(Instant::now(), 26, 0);
        now.status["model"] = "meta-llama/Llama-3.3-70B-Instruct".into();
        now.status["cluster"] = "production-millrace-europe-west".into();
        now.status["nodes"][0]["name"] = "production-millrace-llama-70b-prefill-7d9f8b6c5d-x01kp".into();
        now.status["members"][0]["http_requests"] = json!({"open": 1, "completed": 3, "failed": 0});
        now.requests = json!([{"id": "chatcmpl-5d41f0c2", "outcome": "ok", "total_us": 57_731_000}]);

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
        assert_eq!(bar(&json!({"total": 0, "in_use": 9, "evictable": 9})), cell("#".repeat(BAR)).tone(Tone::Warn));
    }
}
