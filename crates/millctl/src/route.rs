//! `millctl route`: where a prompt would go and why, and what the last decisions were and became.

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use super::cache::with_assumed_api;
use super::output::Ask;
use super::prompt::{OfModel, Prompt, check_size, json_or_file};
use super::table::{Cell, Column, Page, cell, column, list, text, warning, wide, word};

#[derive(Subcommand, Debug)]
pub enum Route {
    /// Show where a prompt would be routed, with the predicted costs and the filter that rules out each other node
    #[command(
        after_help = "Examples:\n  millctl route explain --prompt @question.txt\n  millctl route explain --prompt Hello --model my-adapter\n  millctl route explain --request @body.json"
    )]
    #[command(mut_group("PromptForm", |group| group.arg("request")))]
    Explain {
        #[command(flatten)]
        prompt: Prompt,
        /// The JSON body of a request in any API, with its images and options; @FILE reads it from a file, and @- from standard input
        #[arg(long)]
        request: Option<String>,
        /// The API that --request is for [default: guessed from the body]
        #[arg(long, value_parser = ["chat", "completions", "messages", "responses"])]
        #[arg(conflicts_with_all = ["prompt", "tokens", "messages"])]
        api: Option<String>,
    },
    /// List recent routing decisions, with predictions and outcomes
    #[command(after_help = "Examples:\n  millctl route decisions -w\n  millctl route decisions --request chatcmpl-… -o json")]
    Decisions {
        #[command(flatten)]
        model: OfModel,
        /// How many of the newest to list
        #[arg(long, default_value_t = 20)]
        limit: usize,
        /// Only of this request: its id as the API gives it
        #[arg(long)]
        request: Option<String>,
        /// Only what changed after this time, milliseconds since 1970
        #[arg(long, value_name = "MS")]
        since: Option<u64>,
        #[command(flatten)]
        ask: Ask,
    },
}

pub async fn run(command: Route) -> Result<()> {
    match command {
        Route::Explain { prompt, request: None, .. } => prompt.ask.show(prompt.query("route_explain")?, explained).await,
        Route::Explain { prompt, request: Some(request), api } => explain_request(&prompt, &request, api.as_deref()).await,
        Route::Decisions { model, limit, request, since, ask } => {
            let query = json!({"q": "route_decisions", "limit": limit, "request": request, "since": since});
            ask.show(model.select(query), decisions).await
        }
    }
}

async fn explain_request(prompt: &Prompt, request: &str, api: Option<&str>) -> Result<()> {
    let mut query = prompt.query("route_explain_request")?;
    query["request"] = json!(json_or_file(request)?);
    query["api"] = json!(api);
    check_size(&query)?;
    let page = |answer: &Value| if api.is_some() { explained(answer) } else { with_assumed_api(explained(answer), answer) };
    prompt.ask.show(query, page).await
}

/// A column of microseconds, shown as milliseconds with one digit.
pub(super) const fn ms(title: &'static str, field: &'static str) -> Column {
    column(title, field).by(|us| cell(us.as_f64().map_or("-".into(), |us| format!("{:.1}", us / 1e3))))
}

/// The plan that was chosen, and others.
pub(super) const PLANS: &[Column] = &[
    column("PREFILL", "prefill"),
    column("DECODE", "decode"),
    ms("TOTAL MS", "cost.total_us"),
    ms("QUEUE", "cost.queue_us"),
    ms("PREFILL", "cost.prefill_us"),
    ms("TRANSFER", "cost.tail_us"),
    ms("DECODE QUEUE", "cost.wait_us"),
    ms("DECODE", "cost.decode_us"),
    ms("INTERFERENCE", "cost.harm_us"),
    ms("SLO", "cost.slo_us"),
    ms("REPLICATION", "cost.spread_us"),
    ms("TTFT", "cost.ttft_us"),
    ms("TPOT", "cost.tpot_us").wide(),
];

/// Each node of the model, and the filter that rules it out.
const NODES: &[Column] = &[
    column("NODE", "name"),
    column("CACHED BLOCKS", "cached_blocks"),
    column("FILTER", "filter").by(warning),
    column("REASON", "reason"),
];

/// Where a prompt would go.
fn explained(decision: &Value) -> Page {
    let (prefill, decode) = (text(&decision["prefill"]), decision["decode"].as_str().unwrap_or("where it is prefilled"));
    let (cached, had) = (text(&decision["prefill_cached_blocks"]), text(&decision["decode_cached_blocks"]));
    let tokens = text(&decision["prompt_tokens"]);
    let mut page = Page::new()
        .line(format_args!("prefill on {prefill} (has {cached} blocks), decode {decode} (has {had} blocks), {tokens} tokens"))
        .line(text(&decision["reason"]));
    let hot = &decision["hot"];
    if !hot.is_null() {
        let (blocks, requests) = (text(&hot["blocks"]), text(&hot["requests"]));
        page = page.line(format_args!("hot prefix: its first {blocks} blocks were requested {requests} times recently"));
    }
    let page = reads(&decision["reads"]).into_iter().chain(roles(&decision["roles"])).fold(page, Page::line);
    let mut page = page.table(PLANS, std::iter::once(decision).chain(list(&decision["alternatives"])));
    // Coordinators up to 0.4 list no nodes.
    if decision["nodes"].is_array() {
        page = page.table(NODES, list(&decision["nodes"]));
    }
    page.named("node", "prefill", [decision]).named("node", "decode", [decision])
}

/// The split of the nodes, and those that are not in their preferred role. Released coordinators say neither.
fn roles(roles: &Value) -> Vec<String> {
    let pool = |role: &str| {
        let [nodes, demand, recommended] = ["nodes", "demand", "recommended"].map(|field| text(&roles["pools"][role][field]));
        format!("{nodes} {role} (demand {demand}, recommended {recommended})")
    };
    let changed = |node: &Value| {
        let ([name, kind, role], seconds) = (["name", "kind", "role"].map(|field| text(&node[field])), &node["role_changed_ms"]);
        format!("{name} is a {kind} node, and has had the {role} role for {} s", seconds.as_u64().unwrap_or(0) / 1000)
    };
    let pools = roles.is_object().then(|| format!("roles: {}, {}", pool("prefill"), pool("decode")));
    pools.into_iter().chain(list(&roles["changed"]).iter().map(changed)).collect()
}

/// What the prefill node would load, and over which path it would read shared storage.
fn reads(reads: &Value) -> Vec<String> {
    let number = |field: &str| reads[field].as_u64().unwrap_or(0);
    let (mut lines, mut sources) = (Vec::new(), Vec::new());
    sources.extend((number("disk_blocks") > 0).then(|| format!("{} blocks from its disk", number("disk_blocks"))));
    sources.extend(reads["peer"].as_str().map(|peer| format!("{} blocks from {peer}", number("peer_blocks"))));
    if !sources.is_empty() {
        let [load, recompute] = ["load_us", "recompute_us"].map(|field| number(field) as f64 / 1e3);
        lines.push(format!("loads {} in {load:.1} ms; computing them would take {recompute:.1} ms", sources.join(" and ")));
    }
    if reads["shared_path"].is_string() {
        let [prefill, decode] = ["prefill_queued_bytes", "decode_queued_bytes"].map(|field| bytesize::ByteSize(number(field)));
        let percent = number("decode_percent");
        lines.push(format!("shared storage: the decode node reads {percent} % (read queues: prefill {prefill}, decode {decode})"));
    }
    lines
}

const DECISIONS: &[Column] = &[
    column("AT", "at_ms").by(|ms| cell(clock(ms.as_u64().unwrap_or(0)))),
    wide("GATEWAY", "gateway"),
    // The first digits tell requests apart.
    column("REQUEST", "request").by(|id| cell(text(id).chars().take(12).collect::<String>())),
    column("TOKENS", "prompt_tokens"),
    column("PREFILL", "prefill"),
    column("DECODE", "decode"),
    column("INDEXED BLOCKS", "prefill_cached_blocks"),
    column("CACHED TOKENS", "observed.cached_tokens"),
    ms("TTFT MS", "cost.ttft_us"),
    ms("ACTUAL", "observed.ttft_us"),
    ms("PREFILL MS", "cost.prefill_us").wide(),
    ms("ACTUAL", "observed.compute_us").wide(),
    ms("QUEUE MS", "cost.queue_us").wide(),
    ms("ACTUAL", "observed.queue_us").wide(),
    ms("TRANSFER MS", "cost.tail_us").wide(),
    ms("ACTUAL", "observed.exposed_us").wide(),
    ms("TPOT MS", "cost.tpot_us").wide(),
    ms("ACTUAL", "observed.tpot_us").wide(),
    column("OUTCOME", "").by(outcome),
    wide("MODEL", "model"),
];

fn outcome(decision: &Value) -> Cell {
    if let Some(reason) = decision["refused"].as_str() {
        return word(format_args!("refused: {reason}"), false);
    }
    let outcome = decision["observed"]["outcome"].as_str();
    word(outcome.unwrap_or("running"), matches!(outcome, None | Some("done")))
}

/// Milliseconds since 1970 as the time of the day, UTC.
pub(super) fn clock(at_ms: u64) -> String {
    let seconds = at_ms / 1000;
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60, at_ms % 1000)
}

fn decisions(answer: &Value) -> Page {
    let page = Page::new().objects("request", "request", DECISIONS, &answer["decisions"]);
    let missing: Vec<String> = list(&answer["missing"]).iter().map(text).collect();
    if missing.is_empty() { page } else { page.line(format_args!("no answer from {}", missing.join(", "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decision_reads_as_a_table_with_the_terms_of_every_plan() {
        let decision = json!({"prompt_tokens": 40, "prefill": "prefill-1", "decode": null, "prefill_cached_blocks": 2,
            "decode_cached_blocks": 0, "reason": "cheapest", "hot": {"blocks": 2, "requests": 9},
            "cost": {"total_us": 7000, "queue_us": 1000, "spread_us": -500},
            "alternatives": [{"prefill": "prefill-2", "decode": "decode-1", "total_us": 9000, "cost": {"total_us": 9000, "tail_us": 2300}}]});
        let page = explained(&decision);
        let text = page.render(false, false);
        assert!(text.starts_with("prefill on prefill-1 (has 2 blocks), decode where it is prefilled"), "{text}");
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["cheapest"]);
        assert!(text.contains("first 2 blocks were requested 9 times"), "{text}");
        let of = |node| rows.iter().find(|row| row.first() == Some(&node)).unwrap().clone();
        assert_eq!(of("prefill-1"), ["prefill-1", "-", "7.0", "1.0", "-", "-", "-", "-", "-", "-", "-0.5", "-"]);
        assert_eq!(of("prefill-2")[..6], ["prefill-2", "decode-1", "9.0", "-", "-", "2.3"]);
        assert_eq!(page.names, ["node/prefill-1"]);
    }

    #[test]
    fn decisions_show_what_was_predicted_beside_what_was() {
        let answer = json!({"missing": ["c-3"], "decisions": [
            {"at_ms": 3_723_004, "request": "00112233445566778899aabbccddeeff", "prompt_tokens": 40, "prefill": "p", "decode": "d",
             "prefill_cached_blocks": 2, "cost": {"ttft_us": 5000}, "observed": {"cached_tokens": 32, "ttft_us": 6100, "outcome": "done"}},
            {"request": "ff", "refused": "no usable node"},
        ]});
        let page = decisions(&answer);
        let text = page.render(false, false);
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["01:02:03.004", "001122334455", "40", "p", "d", "2", "32", "5.0", "6.1", "done"]);
        assert!(text.contains("refused: no usable node") && text.ends_with("no answer from c-3\n"), "{text}");
        assert_eq!(page.names[1], "request/ff");
    }
}
