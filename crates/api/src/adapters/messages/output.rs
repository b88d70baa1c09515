//! Writes an Anthropic message, whole or as a stream of content blocks.

use millrace_control::history::Diagnosis;
use serde_json::{Value, json};

use crate::adapters::compaction::Compaction;
use crate::adapters::parts::{Kind, Part, classify};
use crate::adapters::stored::ResponseId;
use crate::adapters::{Answer, Api, Event, Head, Writer};
use crate::chat::Delta;
use crate::generation::written::Marked;
use crate::generation::{Context, Generation};
use crate::transcript::{Counts, End, Finish, Token};

/// The lifetime from which a cache write counts as a long one.
const LONG_S: u32 = 3600;

pub(super) struct MessageWriter {
    marked: Marked,
    /// Most tokens of the prompt and the output together.
    window: usize,
    /// The stream's open block. It has its text only if the message is stored.
    open: Option<Part>,
    /// Blocks that the stream has begun.
    blocks: usize,
    /// The blocks that the stream has ended, if the message is stored.
    content: Option<Vec<Value>>,
    /// The request only fills the cache, so its one token is left out.
    pub(super) is_prewarm: bool,
    /// The field of that name, if the request asks for it.
    pub(super) diagnostics: Option<Value>,
    /// The field of that name, if an edit has cleared something.
    pub(super) context_management: Option<Value>,
    compaction: Option<Compaction>,
}

impl MessageWriter {
    pub(super) fn new(context: &Context, generation: &Generation) -> Self {
        Self {
            marked: Marked::of(context, generation),
            window: super::window(context),
            open: None,
            blocks: 0,
            content: None,
            is_prewarm: false,
            diagnostics: None,
            context_management: None,
            compaction: None,
        }
    }

    /// The three input counts add up to the prompt. Cache creation is what was computed and is kept up to the last mark.
    fn usage(&self, counts: Counts) -> Value {
        let created = self.marked.written_tokens(counts.cached, 0);
        let long = self.marked.written_tokens(counts.cached, LONG_S);
        let mut usage = json!({
            "input_tokens": counts.prompt.saturating_sub(counts.cached + created),
            "cache_creation_input_tokens": created,
            "cache_read_input_tokens": counts.cached,
            "cache_creation": {"ephemeral_5m_input_tokens": created - long, "ephemeral_1h_input_tokens": long},
            "output_tokens": if self.is_prewarm { 0 } else { counts.output },
        });

        // As at Anthropic, the totals leave the summary out.
        if let Some(compaction) = &self.compaction {
            let mut iterations = [compaction.usage.clone(), usage.clone()];
            (iterations[0]["type"], iterations[1]["type"]) = ("compaction".into(), "message".into());
            usage["iterations"] = json!(iterations);
        }
        usage
    }

    fn message(&self, head: &Head, content: Vec<Value>, finish: Option<&Finish>, counts: Counts) -> Value {
        let (reason, sequence) = finish.map_or((Value::Null, Value::Null), |finish| self.stop_reason(finish, counts));
        let mut message = json!({
            "id": Api::Messages.response_id(head.id), "type": "message", "role": "assistant", "model": head.model,
            "content": content, "stop_reason": reason, "stop_sequence": sequence, "usage": self.usage(counts),
        });
        self.diagnostics.iter().for_each(|diagnostics| message["diagnostics"] = diagnostics.clone());
        message
    }

    fn stop_reason(&self, finish: &Finish, counts: Counts) -> (Value, Value) {
        let reason = match finish {
            _ if self.compaction.as_ref().is_some_and(|compaction| compaction.stops) => "compaction",
            _ if self.is_prewarm => "max_tokens",
            Finish::Stop | Finish::StopToken(_) => "end_turn",
            Finish::ToolCalls => "tool_use",
            Finish::Length if (counts.prompt + counts.output) as usize >= self.window => "model_context_window_exceeded",
            Finish::Length => "max_tokens",
            Finish::StopString(stop) => return ("stop_sequence".into(), stop.as_str().into()),
        };
        (reason.into(), Value::Null)
    }

    fn deltas(&mut self, head: &Head, deltas: Vec<Delta>, events: &mut Vec<Value>) {
        for delta in deltas.into_iter().take(if self.is_prewarm { 0 } else { usize::MAX }) {
            let Some((begins, text)) = classify(self.open.as_ref(), delta) else { continue };
            if let Some(kind) = begins {
                self.begin_block(head, kind, events);
            }
            if self.content.is_some()
                && let Some(part) = &mut self.open
            {
                part.text.push_str(&text);
            }
            let delta = match self.open.as_ref().map(|part| &part.kind) {
                _ if text.is_empty() => continue,
                Some(Kind::Call(_)) => json!({"type": "input_json_delta", "partial_json": text}),
                Some(Kind::Reasoning) => json!({"type": "thinking_delta", "thinking": text}),
                _ => json!({"type": "text_delta", "text": text}),
            };
            events.push(json!({"type": "content_block_delta", "index": self.blocks - 1, "delta": delta}));
        }
    }

    fn summary(&self) -> Option<Part> {
        self.compaction.as_ref().map(|compaction| Part { kind: Kind::Compaction, text: compaction.content.clone() })
    }

    fn begin_block(&mut self, head: &Head, kind: Kind, events: &mut Vec<Value>) {
        self.end_block(head, events);
        let part = Part { kind, text: String::new() };
        let mut block = block(head, self.blocks, &part);
        block.get_mut("signature").into_iter().for_each(|signature| *signature = "".into());
        events.push(json!({"type": "content_block_start", "index": self.blocks, "content_block": block}));
        (self.open, self.blocks) = (Some(part), self.blocks + 1);
    }

    fn end_block(&mut self, head: &Head, events: &mut Vec<Value>) {
        let Some(part) = self.open.take() else { return };
        let index = self.blocks - 1;
        let block = block(head, index, &part);
        if let Some(signature) = block.get("signature") {
            events.push(json!({"type": "content_block_delta", "index": index, "delta": {"type": "signature_delta", "signature": signature}}));
        }
        events.push(json!({"type": "content_block_stop", "index": index}));
        if let Some(content) = &mut self.content {
            content.push(block);
        }
    }
}

impl Writer for MessageWriter {
    fn set_state(&mut self, is_stored: bool, _: Option<ResponseId>) {
        self.content = is_stored.then(Vec::new);
    }

    fn set_compaction(&mut self, compaction: Compaction) {
        self.compaction = Some(compaction);
    }

    fn take_content(&mut self) -> Value {
        self.content.take().into()
    }

    fn set_diagnosis(&mut self, diagnosis: Diagnosis) {
        self.diagnostics = Some(crate::adapters::diagnostics::of_message(diagnosis));
    }

    fn whole(&mut self, head: &Head, mut answers: Vec<Answer>, total: Counts) -> Value {
        let answer = answers.remove(0);
        let mut parts = answer.parts();
        if parts.is_empty() {
            parts.push(Part { kind: Kind::Text, text: String::new() });
        }
        let parts = self.summary().into_iter().chain(parts.into_iter().filter(|_| !self.is_prewarm));
        let content = parts.enumerate().map(|(index, part)| block(head, index, &part)).collect();
        let mut message = self.message(head, content, Some(&answer.end.finish), total);
        answer.end.timings.into_iter().for_each(|timings| message["millrace"] = timings);
        if let Some(edits) = self.context_management.take() {
            message["context_management"] = edits;
        }
        message
    }

    fn keep_alive(&mut self, _: &Head, _: usize, _: Counts) -> Vec<Event> {
        vec![Event::typed(&json!({"type": "ping"}))]
    }

    fn token(&mut self, head: &Head, _: usize, token: Token) -> Vec<Event> {
        let mut events = Vec::new();
        // The start waits for the first token, because only then are the cache counts known.
        if token.counts.output == 1 {
            events.push(json!({"type": "message_start", "message": self.message(head, Vec::new(), None, token.counts)}));
            if let Some(summary) = self.summary() {
                self.begin_block(head, Kind::Compaction, &mut events);
                let delta = json!({"type": "compaction_delta", "content": summary.text});
                events.push(json!({"type": "content_block_delta", "index": 0, "delta": delta}));
                self.open = Some(summary);
            }
        }
        self.deltas(head, token.deltas, &mut events);
        events.iter().map(Event::typed).collect()
    }

    fn end(&mut self, head: &Head, _: usize, end: End) -> Vec<Event> {
        let mut events = Vec::new();
        self.deltas(head, end.deltas, &mut events);
        if self.blocks == usize::from(self.compaction.is_some()) && !self.is_prewarm {
            self.begin_block(head, Kind::Text, &mut events);
        }
        self.end_block(head, &mut events);
        let (reason, sequence) = self.stop_reason(&end.finish, end.counts);
        let delta = json!({"stop_reason": reason, "stop_sequence": sequence});
        let mut last = json!({"type": "message_delta", "delta": delta, "usage": self.usage(end.counts)});
        end.timings.into_iter().for_each(|timings| last["millrace"] = timings);
        if let Some(edits) = self.context_management.take() {
            last["context_management"] = edits;
        }
        events.extend([last, json!({"type": "message_stop"})]);
        events.iter().map(Event::typed).collect()
    }
}

fn block(head: &Head, index: usize, part: &Part) -> Value {
    match &part.kind {
        Kind::Text => json!({"type": "text", "text": part.text}),
        // Clients need a signature to send the block back. Nothing verifies it.
        Kind::Reasoning => json!({"type": "thinking", "thinking": part.text, "signature": head.item_id("sig", 0, index)}),
        Kind::Compaction => json!({"type": "compaction", "content": part.text}),
        Kind::Call(name) => {
            // `input` must be an object, also when `max_tokens` cut the arguments off.
            let input = serde_json::from_str::<Value>(&part.text).ok().filter(Value::is_object).unwrap_or_else(|| json!({}));
            json!({"type": "tool_use", "id": head.item_id("toolu", 0, index), "name": name, "input": input})
        }
    }
}
