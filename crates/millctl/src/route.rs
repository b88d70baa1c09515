//! `millctl route`: where a prompt would go and why, and what the last decisions were and became.

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::models::Pool;
use millrace_admin::routes::{
    Alternative, Cost, Decision, Decisions, DecisionsQuery, Explanation, HotPrefix, NodeRole, NodeVerdict, Outcome, Placement,
    Reads, Roles,
};

use super::cache::with_assumed_api;
use super::output::Ask;
use super::prompt::{OfModel, Prompt};
use super::table::{Cell, Field, Page, Tone, cell, optional, problem, variant, word};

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
        Route::Explain { prompt, request: None, .. } => prompt.ask.show(prompt.request(Request::RouteExplain)?, explained).await,
        Route::Explain { prompt, request: Some(body), api } => {
            let page = if api.is_some() { explained } else { explained_with_assumed_api };
            prompt.ask.show(prompt.request_of_body(&body, api, Request::RouteExplainRequest)?, page).await
        }
        Route::Decisions { model, limit, request, since, ask } => {
            let query = DecisionsQuery { since, limit: Some(limit), request, model: model.model, here: false };
            ask.show(Request::RouteDecisions(query), decisions).await
        }
    }
}

/// Microseconds as milliseconds with one digit.
fn ms(us: impl Into<Option<u64>>) -> Cell {
    optional(us.into().map(|us| format!("{:.1}", us as f64 / 1e3)))
}

const PLANS: &[Field<Alternative>] = &[
    Field::new("PREFILL", |plan| cell(&plan.prefill)),
    Field::new("DECODE", |plan| optional(plan.decode.as_ref())),
    Field::new("TOTAL MS", |plan| ms(plan.cost.total_us)),
    Field::new("QUEUE", |plan| ms(plan.cost.queue_us)),
    Field::new("PREFILL", |plan| ms(plan.cost.prefill_us)),
    Field::new("TRANSFER", |plan| ms(plan.cost.tail_us)),
    Field::new("DECODE QUEUE", |plan| ms(plan.cost.wait_us)),
    Field::new("DECODE", |plan| ms(plan.cost.decode_us)),
    Field::new("INTERFERENCE", |plan| ms(plan.cost.harm_us)),
    Field::new("SLO", |plan| ms(plan.cost.slo_us)),
    Field::new("REPLICATION", |plan| cell(format_args!("{:.1}", plan.cost.spread_us as f64 / 1e3))),
    Field::new("TTFT", |plan| ms(plan.cost.ttft_us)),
    Field::wide("TPOT", |plan| ms(plan.cost.tpot_us)),
];

/// Adds a table of the plan that was chosen, and of the others.
pub(super) fn add_plans(page: Page, Placement { prefill, decode, cost, alternatives, .. }: &Placement) -> Page {
    let chosen = Alternative { prefill: prefill.clone(), decode: decode.clone(), total_us: cost.total_us, cost: *cost };
    page.rows(PLANS, std::iter::once(&chosen).chain(alternatives))
}

/// Each node of the model, and the filter that rules it out.
const NODES: &[Field<NodeVerdict>] = &[
    Field::new("NODE", |node| cell(&node.name)),
    Field::new("CACHED BLOCKS", |node| cell(node.cached_blocks)),
    Field::new("FILTER", |node| problem(node.filter.as_deref(), Tone::Warn)),
    Field::new("REASON", |node| optional(node.reason.as_ref())),
];

/// Where a prompt would go.
fn explained(explanation: &Explanation) -> Page {
    let Explanation { placement, prompt_tokens: tokens, .. } = explanation;
    let Placement { prefill, prefill_cached_blocks: cached, decode_cached_blocks: had, .. } = placement;
    let decode = placement.decode.as_deref().unwrap_or("where it is prefilled");
    let mut page = Page::new()
        .line(format_args!("prefill on {prefill} (has {cached} blocks), decode {decode} (has {had} blocks), {tokens} tokens"))
        .line(&placement.reason);
    if let Some(HotPrefix { blocks, requests }) = explanation.hot {
        page = page.line(format_args!("hot prefix: its first {blocks} blocks were requested {requests} times recently"));
    }

    let lines = explanation.reads.iter().flat_map(reads).chain(roles(&explanation.roles));
    let page = add_plans(lines.fold(page, Page::line), placement).rows(NODES, &explanation.nodes);
    page.with_names("node", std::iter::once(prefill).chain(&placement.decode))
}

fn explained_with_assumed_api(explanation: &Explanation) -> Page {
    with_assumed_api(explained(explanation), explanation.api.as_deref(), explanation.refused.clone().flatten())
}

/// The split of the nodes, and those that are not in their preferred role.
fn roles(Roles { pools, changed }: &Roles) -> Vec<String> {
    let pool =
        |role, Pool { nodes, demand, recommended, .. }| format!("{nodes} {role} (demand {demand:?}, recommended {recommended})");
    let mut lines = vec![format!("roles: {}, {}", pool("prefill", pools.prefill), pool("decode", pools.decode))];
    for NodeRole { name, kind, role, role_changed_ms, .. } in changed {
        let seconds = role_changed_ms.unwrap_or(0) / 1000;
        lines.push(format!("{name} is a {kind} node, and has had the {role} role for {seconds} s"));
    }
    lines
}

/// What the prefill node would load, and over which path it would read shared storage.
fn reads(reads: &Reads) -> Vec<String> {
    let mut sources = Vec::new();
    sources.extend((reads.disk_blocks > 0).then(|| format!("{} blocks from its disk", reads.disk_blocks)));
    sources.extend(reads.peer.as_ref().map(|peer| format!("{} blocks from {peer}", reads.peer_blocks)));

    let mut lines = Vec::new();
    if !sources.is_empty() {
        let [load, recompute] = [reads.load_us, reads.recompute_us].map(|us| us as f64 / 1e3);
        lines.push(format!("loads {} in {load:.1} ms; computing them would take {recompute:.1} ms", sources.join(" and ")));
    }
    if let Some(percent) = reads.decode_percent {
        let [prefill, decode] = [reads.prefill_queued_bytes, reads.decode_queued_bytes].map(bytesize::ByteSize);
        lines.push(format!("shared storage: the decode node reads {percent} % (read queues: prefill {prefill}, decode {decode})"));
    }
    lines
}

const DECISIONS: &[Field<Decision>] = &[
    Field::new("AT", |decision| cell(clock(decision.at_ms))),
    Field::wide("GATEWAY", |decision| cell(&decision.gateway)),
    // The first digits tell requests apart.
    Field::new("REQUEST", |decision| cell(format_args!("{:.12}", decision.request))),
    Field::new("TOKENS", |decision| cell(decision.prompt_tokens)),
    Field::new("PREFILL", |decision| optional(placed(decision).map(|placed| &placed.prefill))),
    Field::new("DECODE", |decision| optional(decision.placement.decode.as_ref())),
    Field::new("INDEXED BLOCKS", |decision| optional(placed(decision).map(|placed| placed.prefill_cached_blocks))),
    Field::new("CACHED TOKENS", |decision| optional(decision.observed.cached_tokens)),
    Field::new("TTFT MS", |decision| predicted(decision, |cost| cost.ttft_us)),
    Field::new("ACTUAL", |decision| ms(decision.observed.ttft_us)),
    Field::wide("PREFILL MS", |decision| predicted(decision, |cost| cost.prefill_us)),
    Field::wide("ACTUAL", |decision| ms(decision.observed.compute_us)),
    Field::wide("QUEUE MS", |decision| predicted(decision, |cost| cost.queue_us)),
    Field::wide("ACTUAL", |decision| ms(decision.observed.queue_us)),
    Field::wide("TRANSFER MS", |decision| predicted(decision, |cost| cost.tail_us)),
    Field::wide("ACTUAL", |decision| ms(decision.observed.exposed_us)),
    Field::wide("TPOT MS", |decision| predicted(decision, |cost| cost.tpot_us)),
    Field::wide("ACTUAL", |decision| ms(decision.observed.tpot_us)),
    Field::new("OUTCOME", outcome),
    Field::wide("MODEL", |decision| cell(&decision.model)),
];

fn placed(decision: &Decision) -> Option<&Placement> {
    decision.refused.is_none().then_some(&decision.placement)
}

fn predicted(decision: &Decision, term: fn(&Cost) -> u64) -> Cell {
    ms(placed(decision).map(|placed| term(&placed.cost)))
}

fn outcome(decision: &Decision) -> Cell {
    match (&decision.refused, decision.observed.outcome) {
        (Some(reason), _) => word(format_args!("refused: {reason}"), false),
        (None, Some(outcome)) => word(variant(&outcome), outcome == Outcome::Done),
        (None, None) => word("running", true),
    }
}

/// Milliseconds since 1970 as the time of the day, UTC.
pub(super) fn clock(at_ms: u64) -> String {
    let seconds = at_ms / 1000;
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60, at_ms % 1000)
}

fn decisions(Decisions { decisions, missing, .. }: &Decisions) -> Page {
    let page = Page::new().rows(DECISIONS, decisions).with_names("request", decisions.iter().map(|decision| &decision.request));
    if missing.is_empty() { page } else { page.line(format_args!("no answer from {}", missing.join(", "))) }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_decision_reads_as_a_table_with_the_terms_of_every_plan() {
        let decision = json!({"prompt_tokens": 40, "prefill": "prefill-1", "decode": null, "prefill_cached_blocks": 2,
            "decode_cached_blocks": 0, "reason": "cheapest", "hot": {"blocks": 2, "requests": 9},
            "cost": {"total_us": 7000, "queue_us": 1000, "spread_us": -500},
            "alternatives": [{"prefill": "prefill-2", "decode": "decode-1", "total_us": 9000, "cost": {"total_us": 9000, "tail_us": 2300}}]});
        let page = explained(&from_value(decision).unwrap());
        let text = page.render(false, false);
        assert!(text.starts_with("prefill on prefill-1 (has 2 blocks), decode where it is prefilled"), "{text}");
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["cheapest"]);
        assert!(text.contains("first 2 blocks were requested 9 times"), "{text}");
        let of = |node| rows.iter().find(|row| row.first() == Some(&node)).unwrap().clone();
        assert_eq!(of("prefill-1"), ["prefill-1", "-", "7.0", "1.0", "0.0", "0.0", "0.0", "0.0", "0.0", "0.0", "-0.5", "0.0"]);
        assert_eq!(of("prefill-2")[..6], ["prefill-2", "decode-1", "9.0", "0.0", "0.0", "2.3"]);
        assert_eq!(page.names, ["node/prefill-1"]);
    }

    #[test]
    fn decisions_show_what_was_predicted_beside_what_was() {
        let answer = json!({"missing": ["c-3"], "decisions": [
            {"at_ms": 3_723_004, "request": "00112233445566778899aabbccddeeff", "prompt_tokens": 40, "prefill": "p", "decode": "d",
             "prefill_cached_blocks": 2, "cost": {"ttft_us": 5000}, "observed": {"cached_tokens": 32, "ttft_us": 6100, "outcome": "done"}},
            {"request": "ff", "refused": "no usable node"},
        ]});
        let page = decisions(&from_value(answer).unwrap());
        let text = page.render(false, false);
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["01:02:03.004", "001122334455", "40", "p", "d", "2", "32", "5.0", "6.1", "done"]);
        assert!(text.contains("refused: no usable node") && text.ends_with("no answer from c-3\n"), "{text}");
        assert_eq!(page.names[1], "request/ff");
    }
}
