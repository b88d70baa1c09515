//! Questions about routing: where a prompt would go and why, and what the last decisions were and became.

use std::time::Instant;

use millrace_admin::Error;
use millrace_admin::prompt::{HttpBody, Prompt};
use millrace_admin::routes::{self, Cost, Decisions, DecisionsQuery, Explanation, HotPrefix, NodeVerdict, Placement, Reads};
use millrace_control::gateway::Gateway;
use millrace_control::place::{Explained, Filter as NodeFilter, Verdict};
use millrace_control::reads::ReadPlan;
use millrace_control::route::policy::Fallback;
use millrace_control::route::{Breakdown, Decision, NoPlace};
use millrace_control::types::RequestSpec;
use millrace_types::ids::{NodeId, RequestId};

use super::Admin;
use super::prompts::Request;
use millrace_control::decisions::{Entry, Filter};

/// Decisions that one answer may hold.
pub(crate) const DECISIONS_LISTED_MAX: usize = 1000;
/// Decisions when a query names no limit.
const DECISIONS_LISTED: usize = 20;

/// Nodes that an error names for each reason.
const NODES_NAMED_MAX: usize = 3;

impl Admin {
    pub(super) fn route_explain(&self, prompt: &Prompt) -> Result<Explanation, Error> {
        let (dispatcher, spec) = self.request_for(prompt)?;
        self.explain(dispatcher.gateway(), spec)
    }

    /// Explains the first prompt of an API request's body.
    pub(super) async fn route_explain_request(&self, body: HttpBody) -> Result<Explanation, Error> {
        let Request { spec, model, reading } = self.read_request(body).await?;
        let explanation = self.explain(self.bound(Some(&model))?.gateway(), spec)?;
        Ok(Explanation { api: Some(reading.api), refused: Some(reading.refused), ..explanation })
    }

    fn explain(&self, bound: &Gateway, spec: RequestSpec) -> Result<Explanation, Error> {
        let Explained { preview: explained, verdicts, .. } = bound.explain_request(Instant::now(), spec).map_err(Error::failed)?;
        let route = explained.route.as_ref().map_err(|error| Error::failed(no_place(error, &verdicts)))?;
        let name = |node: NodeId| {
            let known = explained.nodes.iter().find(|n| n.node == node).map(|n| n.name.clone());
            known.unwrap_or_else(|| node.to_string())
        };
        Ok(Explanation {
            placement: decided(&route.decision, route.fallback, &name),
            prompt_tokens: explained.prompt_tokens,
            hot: explained.hot.map(hot_prefix),
            gateway: self.config.flags.name.clone(),
            reads: reads(&route.reads, &name),
            roles: super::roles::explained(bound),
            nodes: verdicts.iter().map(verdict).collect(),
            api: None,
            refused: None,
        })
    }

    /// The decisions of every gateway that answers, oldest first; `missing` names those that do not.
    pub(super) async fn route_decisions(&self, query: &DecisionsQuery) -> Result<Decisions, Error> {
        let limit = query.limit.unwrap_or(DECISIONS_LISTED).min(DECISIONS_LISTED_MAX);
        let mut decisions = self.own_decisions(query, limit)?;
        let mut missing = Vec::new();
        if !query.here {
            self.check_filter(query.model.as_deref())?;
            let request = millrace_admin::Request::RouteDecisions(DecisionsQuery { here: true, ..query.clone() });
            for (id, answer) in self.ask_others::<Decisions>(request.encode(false)).await {
                match answer {
                    Some(theirs) => decisions.extend(theirs.decisions),
                    None => missing.push(self.config.replica_name(id)),
                }
            }
        }

        decisions.sort_by(|a, b| (a.at_ms, &a.gateway, a.no).cmp(&(b.at_ms, &b.gateway, b.no)));
        decisions.drain(..decisions.len().saturating_sub(limit));
        let until = decisions.iter().map(|decision| decision.changed_ms).max().or(query.since).unwrap_or(0);
        Ok(Decisions { until, missing, decisions })
    }

    fn own_decisions(&self, query: &DecisionsQuery, limit: usize) -> Result<Vec<routes::Decision>, Error> {
        let request = query.request.as_deref().map(request_id).transpose()?;
        let filter = Filter { request, model: query.model.as_deref(), since_ms: query.since.unwrap_or(0) };
        let entries = self.dispatcher.decisions().find(&filter, limit);
        let cluster = self.proposer.cluster.read();
        let name = |node: NodeId| cluster.node(node).map_or_else(|| node.to_string(), |n| n.name.clone());
        Ok(entries.iter().map(|entry| self.recorded(entry, &name)).collect())
    }

    fn recorded(&self, Entry { model, fallback, record }: &Entry, name: &impl Fn(NodeId) -> String) -> routes::Decision {
        routes::Decision {
            placement: record.placed.as_ref().map(|decision| decided(decision, *fallback, name)).unwrap_or_default(),
            refused: record.placed.as_ref().err().map(ToString::to_string),
            no: record.no,
            gateway: self.config.flags.name.clone(),
            at_ms: record.at_ms,
            changed_ms: record.changed_ms,
            request: RequestId(record.answer).to_string(),
            attempt: record.attempt.attempt,
            prompt_tokens: record.tokens,
            max_new: record.max_new,
            hot: record.hot.map(hot_prefix),
            observed: record.observed,
            model: model.clone(),
        }
    }
}

fn verdict(Verdict { name, cached_blocks, filter }: &Verdict) -> NodeVerdict {
    NodeVerdict {
        name: name.clone(),
        cached_blocks: *cached_blocks,
        filter: filter.map(|filter| filter.name().to_owned()),
        reason: filter.map(|filter| filter.to_string()),
    }
}

/// The router's error, and the nodes that each filter has ruled out.
fn no_place(error: &NoPlace, verdicts: &[Verdict]) -> String {
    let mut groups: Vec<(NodeFilter, Vec<&str>)> = Vec::new();
    for verdict in verdicts {
        let Some(filter) = verdict.filter else { continue };
        match groups.iter_mut().find(|(known, _)| *known == filter) {
            Some((_, names)) => names.push(&verdict.name),
            None => groups.push((filter, vec![&verdict.name])),
        }
    }
    let mut message = error.to_string();
    for (filter, names) in groups {
        let (named, others) = names.split_at(names.len().min(NODES_NAMED_MAX));
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        message += &format!("; {}{more} ({}): {filter}", named.join(", "), filter.name());
    }
    message
}

/// The request that the id of a request or of its response names.
pub(super) fn request_id(text: &str) -> Result<RequestId, Error> {
    let id = millrace_api::request_id::parse(text);
    id.map(RequestId).ok_or_else(|| Error::usage(format!("{text:?} is not a request's id: 32 hexadecimal digits")))
}

/// What the request history keeps of a decision.
pub(crate) fn chosen(decision: &Decision) -> Placement {
    Placement { cost: cost(&decision.cost), ..Placement::default() }
}

pub(super) fn decided(decision: &Decision, fallback: Option<Fallback>, name: &impl Fn(NodeId) -> String) -> Placement {
    let alternatives = decision.alternatives.iter().map(|other| routes::Alternative {
        prefill: name(other.prefill),
        decode: other.decode.map(name),
        total_us: other.cost.total_us(),
        cost: cost(&other.cost),
    });
    let mut reason = reason(decision, name);
    if let Some(fallback) = fallback {
        reason = format!("aggregated despite --route split, because {fallback}; {reason}");
    }
    Placement {
        prefill: name(decision.prefill),
        decode: decision.decode.map(name),
        prefill_cached_blocks: decision.prefill_cached_blocks,
        decode_cached_blocks: decision.decode_cached_blocks,
        cost: cost(&decision.cost),
        reason,
        fallback: fallback.map(|fallback| fallback.as_str().to_owned()),
        alternatives: alternatives.collect(),
    }
}

/// Where the prefill node would get cached blocks; `None` if it reports no tiers.
fn reads(plan: &ReadPlan, name: &impl Fn(NodeId) -> String) -> Option<Reads> {
    let reach = plan.reach?;
    let path = plan.decode_percent.map(|percent| match percent {
        0 => "prefill",
        100 => "decode",
        _ => "both",
    });
    Some(Reads {
        memory_blocks: reach.memory_blocks,
        disk_blocks: reach.disk_blocks,
        peer_blocks: reach.peer_blocks,
        peer: reach.holder.map(name),
        load_us: reach.load_us,
        recompute_us: reach.recompute_us,
        shared_path: path.map(str::to_owned),
        decode_percent: plan.decode_percent,
        prefill_queued_bytes: plan.queued_bytes[0],
        decode_queued_bytes: plan.queued_bytes[1],
    })
}

fn cost(cost: &Breakdown) -> Cost {
    Cost {
        total_us: cost.total_us(),
        queue_us: cost.queue_us,
        prefill_us: cost.prefill_us,
        tail_us: cost.tail_us,
        wait_us: cost.wait_us,
        decode_us: cost.decode_us,
        harm_us: cost.harm_us,
        slo_us: cost.slo_us,
        spread_us: -i64::try_from(cost.spread_us).unwrap_or(i64::MAX),
        ttft_us: cost.ttft_us,
        tpot_us: cost.tpot_us,
    }
}

const fn hot_prefix(hot: millrace_control::route::hot::Hot) -> HotPrefix {
    HotPrefix { blocks: hot.blocks, requests: hot.requests }
}

/// Why this plan, in words.
fn reason(decision: &Decision, name: &impl Fn(NodeId) -> String) -> String {
    let mut words = match decision.alternatives.first() {
        None => "the only possible placement".to_owned(),
        Some(_) if decision.ties > 1 => {
            format!("chosen at random among {} placements of equal cost", decision.ties)
        }
        Some(next) if next.cost.total_us() < decision.cost.total_us() => {
            "cheapest of those that have free capacity and meet the SLO".to_owned()
        }
        Some(next) => {
            let more_us = next.cost.total_us().saturating_sub(decision.cost.total_us());
            let plan = match next.decode {
                None => format!("{} alone", name(next.prefill)),
                Some(decode) => format!("{} with {}", name(next.prefill), name(decode)),
            };
            format!("cheapest; the next best, {plan}, costs {} ms more{}", tenths_ms(more_us), mostly(&decision.cost, &next.cost))
        }
    };
    if decision.decode.is_none() {
        words += "; aggregated: the prompt is computed where it is decoded, with no KV transfer";
    }
    if decision.cost.spread_us > 0 {
        words += &format!("; includes a credit of {} ms for replicating a hot prefix", tenths_ms(decision.cost.spread_us));
    }
    if decision.exclusion_ignored {
        words += "; only nodes that failed this request before are left";
    }
    words
}

/// The term in which `next` is dearest.
fn mostly(chosen: &Breakdown, next: &Breakdown) -> String {
    let gaps = chosen.terms().into_iter().zip(next.terms()).take(7);
    let worst = gaps.map(|((term, a), (_, b))| (b.saturating_sub(a), term)).max();
    worst
        .filter(|(gap, _)| *gap > 0)
        .map_or_else(String::new, |(gap, term)| format!(" ({}: +{} ms)", term_name(term), tenths_ms(gap)))
}

fn term_name(field: &str) -> &str {
    match field {
        "queue" => "prefill queue",
        "tail" => "KV transfer",
        "wait" => "decode queue",
        "harm" => "delay to other requests",
        "slo" => "SLO penalty",
        other => other,
    }
}

fn tenths_ms(us: u64) -> String {
    format!("{}.{}", us / 1000, us % 1000 / 100)
}

#[cfg(test)]
mod tests {
    use millrace_control::route::{Alternative, Speed};

    use millrace_admin::ErrorKind;

    use super::*;

    fn decision() -> Decision {
        let cost = Breakdown { prefill_us: 40_000, tail_us: 5_000, ..Breakdown::default() };
        let next = Breakdown { queue_us: 90_000, ..cost };
        Decision {
            prefill: NodeId(1),
            decode: Some(NodeId(2)),
            prefill_cached_blocks: 7,
            decode_cached_blocks: 0,
            cost,
            prefill_speed: Speed::default(),
            decode_speed: Speed::default(),
            ties: 1,
            alternatives: vec![Alternative { prefill: NodeId(3), decode: None, cost: next }],
            exclusion_ignored: false,
        }
    }

    #[test]
    fn a_reason_names_the_next_best_and_what_is_wrong_with_it() {
        let words = |decision: &Decision| reason(decision, &|node| format!("n{node}"));
        let cheapest = words(&decision());
        assert_eq!(cheapest, "cheapest; the next best, n3 alone, costs 90.0 ms more (prefill queue: +90.0 ms)");
        let tied = words(&Decision { ties: 3, decode: None, ..decision() });
        assert!(tied.starts_with("chosen at random among 3") && tied.contains("no KV transfer"), "{tied}");
        let mut spread = Decision { alternatives: vec![], exclusion_ignored: true, ..decision() };
        spread.cost.spread_us = 12_345;
        let spread = words(&spread);
        assert!(spread.starts_with("the only possible placement") && spread.contains("credit of 12.3 ms"), "{spread}");
        assert!(spread.ends_with("failed this request before are left"), "{spread}");
    }

    #[test]
    fn a_fallback_comes_first_in_the_reason() {
        let shown = |fallback| decided(&Decision { decode: None, ..decision() }, fallback, &|node| format!("n{node}"));
        let fallen = shown(Some(Fallback::NoPrefillNode));
        assert_eq!((fallen.fallback.as_deref(), shown(None).fallback), (Some("no_prefill_node"), None));
        let reason = fallen.reason;
        assert!(reason.starts_with("aggregated despite --route split, because no prefill node is usable; cheapest"), "{reason}");
    }

    #[test]
    fn terms_add_up_as_they_are_printed() {
        let value = serde_json::to_value(cost(&Breakdown { spread_us: 30_000, ..decision().cost })).unwrap();
        let terms = ["queue", "prefill", "tail", "wait", "decode", "harm", "slo", "spread"];
        let sum: i64 = terms.iter().filter_map(|term| value[format!("{term}_us")].as_i64()).sum();
        assert_eq!((value["total_us"].as_i64(), value["spread_us"].as_i64()), (Some(sum), Some(-30_000)));
    }

    #[test]
    fn a_request_is_named_as_the_api_names_it() {
        let digits = "000000000000000000000000000000ff";
        assert_eq!(request_id(digits), Ok(RequestId(255)));
        assert_eq!(request_id(&format!("chatcmpl-{digits}")), Ok(RequestId(255)));
        assert_eq!(request_id("ff").unwrap_err().kind, ErrorKind::Usage);
        assert!(request_id("").is_err());
    }
}
