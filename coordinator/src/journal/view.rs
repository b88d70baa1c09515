//! Records as the admin API shows them. Times are microseconds from the request's arrival.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use millrace_admin::requests::{self, AttemptTransfer, CacheHit, Phase, RequestRecord, Transfer, Waited};
use millrace_admin::routes::Placement;
use millrace_control::place::Route;
use millrace_control::wait_log::Wait;

use super::{Attempt, Record};

impl Record {
    /// One row of a list, without the gateway's name and what the request waits for.
    pub(crate) fn summary(&self) -> RequestRecord {
        let (totals, last) = (&self.totals, self.attempts.last());
        let transfers = self.attempts.iter().filter_map(|attempt| {
            let (at, stats) = attempt.transferred.as_ref()?;
            Some(Transfer { from: attempt.prefill.clone(), to: stats.node.clone(), bytes: stats.bytes, at_us: self.offset_us(*at) })
        });
        let slo = self.asked.and_then(|asked| asked.slo);
        let waited =
            |wait: Wait| Waited { reason: wait.reason.as_str().to_owned(), node: wait.node, duration_us: wait.duration_us };
        let mut record = RequestRecord {
            id: self.request_id(),
            trace_id: self.trace.trace_id().to_string(),
            client_request_id: self.client_id.clone(),
            at_ms: self.at_us / 1000,
            tenant: self.tenant.name.clone(),
            model: self.model.clone(),
            adapter: self.adapter.clone(),
            outcome: self.outcome().to_owned(),
            resumed: self.resumed,
            prefill: last.map(|attempt| attempt.prefill.clone()),
            decode: last.map(|attempt| attempt.decoder().to_owned()),
            route_fallback: last.and_then(|attempt| attempt.routed.fallback).map(|fallback| fallback.as_str().to_owned()),
            choices: totals.choices,
            prompt_tokens: totals.prompt_tokens,
            cached_tokens: totals.cached_tokens,
            miss_cause: self.miss.as_ref().map(|miss| super::cache::miss::cause_name(miss).to_owned()),
            output_tokens: totals.output_tokens,
            kv_bytes: totals.kv_bytes,
            transfers: transfers.collect(),
            retries: totals.retries,
            admission_wait_us: self.admission_wait().map(|wait| wait.end.saturating_duration_since(wait.start).as_micros() as u64),
            ttft_us: self.ttft_us(),
            itl_us: self.itl_us(),
            itl_max_us: (totals.gaps > 0).then_some(totals.gap_max_us),
            total_us: self.total_us(),
            waits: self.wait_log.waits(self.end()).into_iter().map(waited).collect(),
            refusal: self.refusal.clone(),
            slo_ttft_us: slo.map(|slo| slo.ttft_us).filter(|us| *us < u64::MAX),
            slo_tpot_us: slo.map(|slo| slo.tpot_us).filter(|us| *us < u64::MAX),
            met_slo: self.has_met_slo(),
            bottleneck: self.bottleneck().map(str::to_owned),
            ..RequestRecord::default()
        };
        record.earlier_nodes = earlier_nodes(&record, self.attempts.iter().flat_map(|own| [own.prefill.as_str(), own.decoder()]));
        record
    }

    /// The waterfall. The gateway's own phases have no `node`.
    pub(crate) fn phases(&self) -> Vec<Phase> {
        let phase = |name: &str, times: Range<Instant>, node: Option<&str>, attempt: Option<&Attempt>| {
            let start_us = self.offset_us(times.start);
            Phase {
                name: name.to_owned(),
                node: node.map(str::to_owned),
                start_us,
                duration_us: self.offset_us(times.end).saturating_sub(start_us),
                choice: attempt.map(|attempt| attempt.choice),
                attempt: attempt.map(|attempt| attempt.id.attempt),
            }
        };
        let mut phases = Vec::new();
        if let Some(tokenize) = &self.tokenize {
            phases.push(phase("read", self.arrived..tokenize.start, None, None));
            phases.push(phase("tokenize", tokenize.clone(), None, None));
        }
        let wait = self.admission_wait();
        phases.extend(wait.clone().map(|wait| phase("session.admission", wait, None, None)));
        for attempt in &self.attempts {
            let admitted = wait.as_ref().map(|wait| wait.end).filter(|end| attempt.route.contains(end));
            phases.push(phase("route", admitted.unwrap_or(attempt.route.start)..attempt.route.end, None, Some(attempt)));
            phases.extend(attempt.phases().into_iter().map(|(name, times, node)| phase(name, times, Some(node), Some(attempt))));
        }
        phases
    }

    /// `routing` describes a decision.
    pub(crate) fn attempts(&self, routing: impl Fn(&Route) -> Placement) -> Vec<requests::Attempt> {
        let view = |attempt: &Attempt| {
            let transfer = attempt.transferred.as_ref().map(|(_, stats)| AttemptTransfer {
                bytes: stats.bytes,
                blocks: stats.blocks_sent,
                transfer_us: stats.transfer_us,
                exposed_us: stats.exposed_us,
                transport: attempt.transport.to_owned(),
            });
            requests::Attempt {
                choice: attempt.choice,
                attempt: attempt.id.attempt,
                prefill: attempt.prefill.clone(),
                decode: attempt.decoder().to_owned(),
                input_tokens: attempt.tokens,
                output_tokens: attempt.output_tokens,
                cached: attempt.cached(),
                transfer,
                outcome: attempt.ended.as_ref().map_or("running", |end| end.outcome).to_owned(),
                outcome_node: attempt.ended.as_ref().and_then(|end| end.node.clone()),
                routing: routing(&attempt.routed),
            }
        };
        self.attempts.iter().map(view).collect()
    }
}

impl Attempt {
    pub(super) fn decoder(&self) -> &str {
        self.decode.as_ref().unwrap_or(&self.prefill)
    }

    pub(super) fn phases(&self) -> Vec<(&'static str, Range<Instant>, &str)> {
        let (sent, end) = (self.route.end, self.ended.as_ref().map_or_else(Instant::now, |end| end.at));
        let before = |at: Instant, us| at.checked_sub(Duration::from_micros(us)).map_or(sent, |start| start.max(sent));
        // Until its first token, a node does not say whether the prompt waits or is computed.
        let Some((first_token, stats)) = &self.prefilled else { return vec![("queue+prefill", sent..end, &self.prefill)] };
        let computing = before(*first_token, stats.compute_us);
        let queue = if self.tiers.is_empty() { "queue" } else { "queue+cache.load" };
        let mut phases = vec![(queue, sent..computing, &*self.prefill), ("prefill", computing..*first_token, &self.prefill)];
        if self.decode.is_some() {
            let unreported = *first_token..self.decoding.unwrap_or(end);
            let times = self.transferred.as_ref().map_or(unreported, |(at, stats)| before(*at, stats.transfer_us)..*at);
            phases.push(("kv.transfer", times, self.decoder()));
        }
        phases.extend(self.decoding.map(|since| ("decode", since..end, self.decoder())));
        phases
    }

    /// Tokens that were not computed on the prefill node, and not sent to the decode node.
    fn cached(&self) -> Vec<CacheHit> {
        let in_memory =
            self.prefilled.as_ref().filter(|_| self.tiers.is_empty()).map(|(_, stats)| ("memory", stats.cached_tokens.into()));
        let prefill = self.tiers.iter().copied().chain(in_memory).map(|(tier, tokens)| (&self.prefill, tier, tokens));
        let decode =
            self.transferred.iter().map(|(_, stats)| (&stats.node, "memory", u64::from(stats.blocks_had * self.block_tokens)));
        let found = prefill.chain(decode).filter(|(_, _, tokens)| *tokens > 0);
        found.map(|(node, tier, tokens)| CacheHit { node: node.clone(), tier: tier.to_owned(), tokens }).collect()
    }
}

/// Of the nodes of all attempts, those that the last has not used.
pub(super) fn earlier_nodes<'a>(record: &RequestRecord, nodes: impl Iterator<Item = &'a str>) -> Vec<String> {
    let is_last = |node: &str| [&record.prefill, &record.decode].iter().any(|last| last.as_deref() == Some(node));
    BTreeSet::from_iter(nodes.filter(|node| !is_last(node))).into_iter().map(str::to_owned).collect()
}
