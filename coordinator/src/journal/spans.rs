//! The gateway's spans of a finished request, with the attributes of OpenTelemetry's conventions for generative AI.
//! Nodes export their own spans below each attempt.

use std::time::Instant;

use millrace_api::adapters::Api;
use millrace_telemetry::trace::{Span, SpanKind};
use opentelemetry::{Array, StringValue, Value};

use super::{Attempt, Record};

impl Record {
    pub(super) fn export(&self) {
        let Some((ended, _)) = self.ended.filter(|_| self.trace.is_exported()) else { return };
        if let Some(tokenize) = &self.tokenize {
            Span::leaf("tokenize", self.trace).end(tokenize.start, tokenize.end);
        }
        if let Some(wait) = self.admission_wait() {
            Span::leaf("session.admission", self.trace).end(wait.start, wait.end);
        }
        for attempt in &self.attempts {
            self.route_span(attempt).end(attempt.route.start, attempt.route.end);
            self.export_attempt(attempt, ended);
        }
        self.server_span().end(self.arrived, ended);
    }

    fn server_span(&self) -> Span {
        let operation = self.operation.unwrap_or(if self.api == Api::Completions { "text_completion" } else { "chat" });
        let name = self.model.as_ref().map_or_else(|| operation.to_owned(), |model| format!("{operation} {model}"));
        let mut span = Span::new(name, SpanKind::Server, self.trace, self.parent);
        span.set("gen_ai.operation.name", operation);
        span.set("gen_ai.provider.name", "millrace");
        span.set("millrace.tenant", self.tenant.name.clone());
        span.set("millrace.outcome", self.outcome());
        if let Some(model) = &self.model {
            span.set("gen_ai.request.model", model.clone());
            span.set("gen_ai.response.model", model.clone());
        }
        if self.operation.is_some() {
            span.count("gen_ai.usage.input_tokens", self.totals.prompt_tokens);
        } else if let Some(asked) = self.asked {
            span.set("gen_ai.request.stream", self.is_streamed);
            span.count("gen_ai.request.max_tokens", asked.max_tokens);
            span.set("gen_ai.request.temperature", decimal(asked.temperature));
            span.set("gen_ai.request.top_p", decimal(asked.top_p));
            self.describe_response(&mut span);
        }
        self.error.into_iter().for_each(|code| span.fail(code));
        span
    }

    fn describe_response(&self, span: &mut Span) {
        let reasons = self.finish_reasons.iter().map(|reason| StringValue::from(*reason)).collect();
        span.set("gen_ai.response.id", self.request_id());
        span.set("gen_ai.response.finish_reasons", Value::Array(Array::String(reasons)));
        span.count("gen_ai.request.choice.count", self.totals.choices);
        span.count("gen_ai.usage.input_tokens", self.totals.prompt_tokens);
        span.count("gen_ai.usage.cache_read.input_tokens", self.totals.cached_tokens);
        span.count("gen_ai.usage.cache_creation.input_tokens", self.totals.written_tokens);
        self.miss.iter().for_each(|miss| span.set("millrace.cache.miss_cause", super::cache::miss::cause_name(miss)));
        span.count("gen_ai.usage.output_tokens", self.totals.output_tokens);
        span.count("millrace.retries", self.totals.retries);
        span.set("millrace.resumed", self.resumed);
        self.ttft_us().into_iter().for_each(|us| span.count("millrace.ttft_us", us));
    }

    fn route_span(&self, attempt: &Attempt) -> Span {
        let mut span = Span::leaf("route", self.trace);
        let decision = &attempt.routed.decision;
        span.count("millrace.route.cached_blocks", decision.prefill_cached_blocks);
        span.count("millrace.route.predicted_ttft_us", decision.cost.ttft_us);
        decision.cost.terms().into_iter().for_each(|(term, us)| span.count(format!("millrace.route.cost.{term}_us"), us));
        attempt.routed.fallback.into_iter().for_each(|fallback| span.set("millrace.route.fallback", fallback.as_str()));
        span
    }

    fn export_attempt(&self, attempt: &Attempt, ended: Instant) {
        let mut span = Span::new("attempt", SpanKind::Client, attempt.trace, Some(self.trace));
        span.count("millrace.choice", attempt.choice as u64);
        span.count("millrace.attempt", attempt.id.attempt);
        span.set("millrace.prefill_node", attempt.prefill.clone());
        span.set("millrace.decode_node", attempt.decode.as_ref().unwrap_or(&attempt.prefill).clone());
        span.count("gen_ai.usage.output_tokens", attempt.output_tokens);
        attempt.tiers.iter().for_each(|(tier, tokens)| span.count(format!("millrace.cached_tokens.{tier}"), *tokens));
        if let Some(end) = &attempt.ended {
            span.set("millrace.outcome", end.outcome);
            end.node.iter().for_each(|node| span.set("millrace.outcome.node", node.clone()));
            if !["ok", "cancelled", "drained"].contains(&end.outcome) {
                span.fail(end.outcome);
            }
        }
        span.end(attempt.route.end, attempt.ended.as_ref().map_or(ended, |end| end.at));
    }
}

/// The number that the client wrote: 0.7, not 0.699999988.
fn decimal(value: f32) -> f64 {
    value.to_string().parse().unwrap_or_default()
}
