//! Writes a response object, whole or as a stream of numbered events.

use std::time::Instant;

use millrace_control::history::Diagnosis;
use serde_json::{Value, json};

use super::stored::ResponseId;
use super::tools::{Target, Targets, ToolKind, custom_input};
use crate::adapters::compaction::Compaction;
use crate::adapters::logprobs::TextLogprobs;
use crate::adapters::parts::{Kind, Part, classify};
use crate::adapters::{Answer, Api, Event, Head, Writer};
use crate::chat::Delta;
use crate::generation::written::Marked;
use crate::transcript::{Counts, End, Finish, Token};

/// `response.created` and `response.in_progress`.
const OPENING_EVENTS: u64 = 2;

/// What the request says about its response.
pub(super) struct Shape {
    /// The request's settings.
    pub settings: Value,
    pub marked: Marked,
    pub targets: Targets,
    pub logprobs: Option<TextLogprobs>,
    /// The request only fills the cache, so its one token is left out.
    pub prewarm: bool,
}

pub(super) struct ResponseWriter {
    shape: Shape,
    /// The output items so far. The last is open until the end.
    items: Vec<Item>,
    /// Events written so far.
    sequence: u64,
    /// False while a whole response is put together, which needs no events for its contents.
    streams: bool,
    accepted: Instant,
    compaction: Option<Compaction>,
}

struct Item {
    part: Part,
    /// Of a call.
    target: Target,
    /// Of a text.
    logprobs: Vec<Value>,
    /// Its id leads to its response.
    is_stored: bool,
}

impl ResponseWriter {
    pub(super) fn new(shape: Shape) -> Self {
        Self { shape, items: Vec::new(), sequence: 0, streams: true, accepted: Instant::now(), compaction: None }
    }

    /// The response object; without `end`, as it is before any output.
    fn response(&self, head: &Head, end: Option<&End>) -> Value {
        let status = end.map_or("in_progress", |end| self.status(end));
        let item = |(index, item): (usize, &Item)| {
            item.json(head, index, if index + 1 == self.items.len() { status } else { item.status() })
        };
        let mut response = json!({
            "id": Api::Responses.response_id(head.id), "object": "response", "created_at": head.created, "model": head.model,
            "completed_at": (status == "completed").then(|| head.created.saturating_add(self.accepted.elapsed().as_secs())),
            "status": status, "error": null,
            "incomplete_details": (status == "incomplete").then(|| json!({"reason": "max_output_tokens"})),
            "output": self.items.iter().enumerate().map(item).collect::<Value>(),
            "usage": end.map(|end| self.usage(end.counts)),
        });
        self.shape.settings.as_object().into_iter().flatten().for_each(|(name, value)| response[name] = value.clone());
        end.and_then(|end| end.timings.clone()).into_iter().for_each(|timings| response["millrace"] = timings);
        response
    }

    fn status(&self, end: &End) -> &'static str {
        if end.finish == Finish::Length && !self.shape.prewarm { "incomplete" } else { "completed" }
    }

    fn usage(&self, counts: Counts) -> Value {
        let (output, reasoning) = if self.shape.prewarm { (0, 0) } else { (counts.output, counts.reasoning) };
        let written = self.shape.marked.written_tokens(counts.cached, 0);

        // The client pays for the summary too.
        let summary = self.compaction.as_ref().map_or(&Value::Null, |compaction| &compaction.usage);
        let sum = |own: u32, path: &str| u64::from(own) + summary.pointer(path).and_then(Value::as_u64).unwrap_or(0);
        json!({
            "input_tokens": sum(counts.prompt, "/input_tokens"),
            "input_tokens_details": {"cached_tokens": sum(counts.cached, "/input_tokens_details/cached_tokens"), "cache_write_tokens": written},
            "output_tokens": sum(output, "/output_tokens"),
            "output_tokens_details": {"reasoning_tokens": sum(reasoning, "/output_tokens_details/reasoning_tokens")},
            "total_tokens": sum(counts.prompt + output, "/total_tokens"),
        })
    }

    fn event(&mut self, kind: &str, mut fields: Value) -> Event {
        (fields["type"], fields["sequence_number"]) = (format!("response.{kind}").into(), self.sequence.into());
        self.sequence += 1;
        Event::typed(&fields)
    }

    /// `response.in_progress`, after `response.created` if the stream has not begun.
    fn progress(&mut self, head: &Head) -> Vec<Event> {
        let response = json!({"response": self.response(head, None)});
        let mut events = Vec::new();
        if self.sequence == 0 {
            events.push(self.event("created", response.clone()));
        }
        events.push(self.event("in_progress", response));
        events
    }

    /// An event about the contents of the last item.
    fn content_event(&mut self, head: &Head, kind: &str, mut fields: Value) -> Event {
        let index = self.items.len() - 1;
        (fields["item_id"], fields["output_index"]) = (self.items[index].id(head, index).into(), index.into());
        if !matches!(self.items[index].part.kind, Kind::Call(_)) {
            fields["content_index"] = 0.into();
        }
        self.event(kind, fields)
    }

    fn deltas(&mut self, head: &Head, deltas: Vec<Delta>, events: &mut Vec<Event>) {
        for delta in if self.shape.prewarm { Vec::new() } else { deltas } {
            let Some((begins, text)) = classify(self.items.last().map(|item| &item.part), delta) else { continue };
            if let Some(kind) = begins {
                self.begin_item(head, kind, events);
            }
            let Some(item) = self.items.last_mut().filter(|_| !text.is_empty()) else { continue };
            let logprobs = self.shape.logprobs.as_mut().map(|logprobs| logprobs.take(&text)).unwrap_or_default();
            item.part.text.push_str(&text);
            item.logprobs.extend(logprobs.iter().filter(|_| item.part.kind == Kind::Text).cloned());
            let (kind, fields) = match (&item.part.kind, item.target.kind) {
                _ if !self.streams => continue,
                (Kind::Text, _) => ("output_text.delta", json!({"delta": text, "logprobs": logprobs})),
                (Kind::Reasoning, _) => ("reasoning_text.delta", json!({"delta": text})),
                (Kind::Call(_), ToolKind::Function) => ("function_call_arguments.delta", json!({"delta": text})),
                // Which argument is the input is only known at the end.
                (Kind::Call(_), ToolKind::Custom | ToolKind::Search) | (Kind::Compaction, _) => continue,
            };
            events.push(self.content_event(head, kind, fields));
        }
    }

    fn begin_item(&mut self, head: &Head, kind: Kind, events: &mut Vec<Event>) {
        self.end_item(head, self.items.last().map_or("", Item::status), events);
        let target = if let Kind::Call(name) = &kind { self.shape.targets.of(name) } else { Target::default() };
        let (part, is_stored) = (Part { kind, text: String::new() }, self.shape.settings["store"] == true);
        let (index, item) = (self.items.len(), Item { part, target, logprobs: Vec::new(), is_stored });
        let mut json = item.json(head, index, "in_progress");
        let content = json.get_mut("content").and_then(Value::as_array_mut).and_then(Vec::pop);
        self.items.push(item);
        events.push(self.event("output_item.added", json!({"output_index": index, "item": json})));
        events.extend(content.map(|part| self.content_event(head, "content_part.added", json!({"part": part}))));
    }

    fn end_item(&mut self, head: &Head, status: &str, events: &mut Vec<Event>) {
        let Some((index, item)) = self.items.iter().enumerate().next_back().filter(|_| self.streams) else { return };
        let (json, text) = (item.json(head, index, status), &item.part.text);
        let own = match (&item.part.kind, item.target.kind) {
            (Kind::Text, _) => vec![("output_text.done", json!({"text": text, "logprobs": item.logprobs}))],
            (Kind::Reasoning, _) => vec![("reasoning_text.done", json!({"text": text}))],
            (Kind::Compaction, _) => Vec::new(),
            (_, ToolKind::Function) => vec![("function_call_arguments.done", json!({"name": item.target.name, "arguments": text}))],
            (_, ToolKind::Custom) => vec![
                ("custom_tool_call_input.delta", json!({"delta": json["input"]})),
                ("custom_tool_call_input.done", json!({"input": json["input"]})),
            ],
            (_, ToolKind::Search) => Vec::new(),
        };
        events.extend(own.into_iter().map(|(kind, fields)| self.content_event(head, kind, fields)));
        events.extend(json["content"].get(0).map(|part| self.content_event(head, "content_part.done", json!({"part": part}))));
        events.push(self.event("output_item.done", json!({"output_index": index, "item": json})));
    }

    /// Takes the last deltas, and ends the last item.
    fn end_output(&mut self, head: &Head, end: &mut End) -> Vec<Event> {
        let mut events = Vec::new();
        self.deltas(head, std::mem::take(&mut end.deltas), &mut events);
        if self.items.iter().all(|item| item.part.kind == Kind::Compaction) && !self.shape.prewarm {
            self.begin_item(head, Kind::Text, &mut events);
        }
        self.end_item(head, self.status(end), &mut events);
        events
    }
}

impl Writer for ResponseWriter {
    fn set_diagnosis(&mut self, diagnosis: Diagnosis) {
        self.shape.settings["prompt_cache_diagnostics"] = crate::adapters::diagnostics::of_response(diagnosis);
    }

    fn set_state(&mut self, is_stored: bool, previous: Option<ResponseId>) {
        (self.shape.settings["store"], self.shape.settings["previous_response_id"]) = (is_stored.into(), json!(previous));
    }

    fn set_field(&mut self, name: &str, value: Value) {
        self.shape.settings[name] = value;
    }

    fn set_compaction(&mut self, compaction: Compaction) {
        self.compaction = Some(compaction);
    }

    fn events(&self) -> u64 {
        self.sequence
    }

    fn keep_alive(&mut self, head: &Head, _: usize, _: Counts) -> Vec<Event> {
        self.progress(head)
    }

    fn resume(&mut self, events: u64) {
        self.sequence = self.sequence.max(events).max(OPENING_EVENTS);
    }

    fn failed(&self, head: &Head, body: &Value) -> Option<Event> {
        let mut response = self.response(head, None);
        if let Some(open) = response["output"].as_array_mut().and_then(|items| items.last_mut()) {
            open["status"] = "incomplete".into();
        }
        response["store"] = false.into();
        Some(super::failure::failed_event(response, body, self.sequence + 1))
    }

    fn whole(&mut self, head: &Head, mut answers: Vec<Answer>, _: Counts) -> Value {
        let Answer { tokens, mut end } = answers.remove(0);
        self.streams = false;
        tokens.into_iter().for_each(|token| drop(self.token(head, 0, token)));
        self.end_output(head, &mut end);
        self.response(head, Some(&end))
    }

    fn token(&mut self, head: &Head, _: usize, token: Token) -> Vec<Event> {
        let mut events = if self.sequence == 0 && self.streams { self.progress(head) } else { Vec::new() };
        if let Some(content) = self.compaction.as_ref().filter(|_| self.items.is_empty()).map(|own| own.content.clone()) {
            self.begin_item(head, Kind::Compaction, &mut events);
            self.items[0].part.text = content;
        }
        self.shape.logprobs.iter_mut().for_each(|logprobs| logprobs.push(&token));
        self.deltas(head, token.deltas, &mut events);
        events
    }

    fn end(&mut self, head: &Head, _: usize, mut end: End) -> Vec<Event> {
        let mut events = self.end_output(head, &mut end);
        events.push(self.event(self.status(&end), json!({"response": self.response(head, Some(&end))})));
        events
    }
}

impl Item {
    /// Of an item that another follows.
    fn status(&self) -> &'static str {
        let broken = matches!(self.part.kind, Kind::Call(_)) && serde_json::from_str::<Value>(&self.part.text).is_err();
        if broken { "incomplete" } else { "completed" }
    }

    fn id(&self, head: &Head, index: usize) -> String {
        let prefix = match (&self.part.kind, self.target.kind) {
            (Kind::Text, _) => "msg",
            (Kind::Reasoning, _) => "rs",
            (Kind::Compaction, _) => "cmp",
            (_, ToolKind::Function) => "fc",
            (_, ToolKind::Custom) => "ctc",
            (_, ToolKind::Search) => "tsc",
        };
        if self.is_stored { ResponseId(head.id).item(prefix, index) } else { head.item_id(prefix, 0, index) }
    }

    fn json(&self, head: &Head, index: usize, status: &str) -> Value {
        let (text, name, call_id) = (&self.part.text, &self.target.name, head.item_id("call", 0, index));
        let mut item = match (&self.part.kind, self.target.kind) {
            (Kind::Text, _) => {
                let content = json!([{"type": "output_text", "text": text, "annotations": [], "logprobs": self.logprobs}]);
                json!({"type": "message", "role": "assistant", "content": content})
            }
            (Kind::Reasoning, _) => {
                json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": text}]})
            }
            (Kind::Compaction, _) => json!({"type": "compaction", "encrypted_content": text}),
            (_, ToolKind::Function) => json!({"type": "function_call", "call_id": call_id, "name": name, "arguments": text}),
            (_, ToolKind::Custom) => {
                json!({"type": "custom_tool_call", "call_id": call_id, "name": name, "input": custom_input(text)})
            }
            (_, ToolKind::Search) => {
                let arguments = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
                json!({"type": "tool_search_call", "call_id": call_id, "execution": "client", "arguments": arguments})
            }
        };
        self.target.namespace.iter().for_each(|namespace| item["namespace"] = namespace.as_str().into());
        (item["id"], item["status"]) = (self.id(head, index).into(), status.into());
        item
    }
}
