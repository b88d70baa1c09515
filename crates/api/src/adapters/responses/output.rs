//! Writes a response object, whole or as a stream of numbered events.

use serde_json::{Value, json};

use crate::adapters::parts::{Kind, Part, classify};
use crate::adapters::{Answer, Api, Event, Head, Writer};
use crate::chat::Delta;
use crate::transcript::{Counts, End, Finish, Token};

pub(super) struct ResponseWriter {
    /// The request's settings.
    settings: Value,
    /// Prompt tokens up to the last cache breakpoint.
    marked: u32,
    /// The output items so far. The last is open until the end.
    parts: Vec<Part>,
    /// Events written so far.
    sequence: u64,
}

impl ResponseWriter {
    pub(super) fn new(settings: Value, marked: u32) -> Self {
        Self { settings, marked, parts: Vec::new(), sequence: 0 }
    }

    /// The response object; without `end`, as it is before any output.
    fn response(&self, head: &Head, end: Option<&End>) -> Value {
        let status = end.map_or("in_progress", |end| status(&end.finish));
        let item = |(index, part)| item(head, index, part, if index + 1 == self.parts.len() { status } else { "completed" });
        let mut response = json!({
            "id": Api::Responses.response_id(head.id), "object": "response", "created_at": head.created, "model": head.model,
            "status": status, "error": null,
            "incomplete_details": (status == "incomplete").then(|| json!({"reason": "max_output_tokens"})),
            "output": self.parts.iter().enumerate().map(item).collect::<Value>(),
            "usage": end.map(|end| usage(end.counts, self.marked)),
        });
        self.settings.as_object().into_iter().flatten().for_each(|(name, value)| response[name] = value.clone());
        end.and_then(|end| end.timings.clone()).into_iter().for_each(|timings| response["millrace"] = timings);
        response
    }

    fn event(&mut self, kind: &str, mut fields: Value) -> Event {
        (fields["type"], fields["sequence_number"]) = (format!("response.{kind}").into(), self.sequence.into());
        self.sequence += 1;
        Event::typed(&fields)
    }

    /// An event about the contents of the last item.
    fn content_event(&mut self, head: &Head, kind: &str, mut fields: Value) -> Event {
        let index = self.parts.len() - 1;
        (fields["item_id"], fields["output_index"]) = (item_id(head, index, &self.parts[index].kind).into(), index.into());
        if !matches!(self.parts[index].kind, Kind::Call(_)) {
            fields["content_index"] = 0.into();
        }
        self.event(kind, fields)
    }

    fn deltas(&mut self, head: &Head, deltas: Vec<Delta>, events: &mut Vec<Event>) {
        for delta in deltas {
            let Some((begins, text)) = classify(self.parts.last(), delta) else { continue };
            if let Some(kind) = begins {
                self.begin_item(head, kind, events);
            }
            let Some(part) = self.parts.last_mut().filter(|_| !text.is_empty()) else { continue };
            part.text.push_str(&text);
            let (kind, fields) = match part.kind {
                Kind::Text => ("output_text.delta", json!({"delta": text, "logprobs": []})),
                Kind::Reasoning => ("reasoning_text.delta", json!({"delta": text})),
                Kind::Call(_) => ("function_call_arguments.delta", json!({"delta": text})),
            };
            events.push(self.content_event(head, kind, fields));
        }
    }

    fn begin_item(&mut self, head: &Head, kind: Kind, events: &mut Vec<Event>) {
        self.end_item(head, "completed", events);
        let (index, part) = (self.parts.len(), Part { kind, text: String::new() });
        let mut item = item(head, index, &part, "in_progress");
        let content = item.get_mut("content").and_then(Value::as_array_mut).and_then(Vec::pop);
        self.parts.push(part);
        events.push(self.event("output_item.added", json!({"output_index": index, "item": item})));
        events.extend(content.map(|part| self.content_event(head, "content_part.added", json!({"part": part}))));
    }

    fn end_item(&mut self, head: &Head, status: &str, events: &mut Vec<Event>) {
        let Some((index, part)) = self.parts.iter().enumerate().next_back() else { return };
        let item = item(head, index, part, status);
        let (kind, fields) = match &part.kind {
            Kind::Text => ("output_text.done", json!({"text": part.text, "logprobs": []})),
            Kind::Reasoning => ("reasoning_text.done", json!({"text": part.text})),
            Kind::Call(name) => ("function_call_arguments.done", json!({"name": name, "arguments": part.text})),
        };
        events.push(self.content_event(head, kind, fields));
        events.extend(item["content"].get(0).map(|part| self.content_event(head, "content_part.done", json!({"part": part}))));
        events.push(self.event("output_item.done", json!({"output_index": index, "item": item})));
    }
}

impl Writer for ResponseWriter {
    fn events(&self) -> u64 {
        self.sequence
    }

    fn whole(&mut self, head: &Head, answers: Vec<Answer>, _: Counts) -> Value {
        self.parts = answers[0].parts();
        if self.parts.is_empty() {
            self.parts.push(Part { kind: Kind::Text, text: String::new() });
        }
        self.response(head, Some(&answers[0].end))
    }

    fn token(&mut self, head: &Head, _: usize, token: Token) -> Vec<Event> {
        let mut events = Vec::new();
        if token.counts.output == 1 {
            let response = json!({"response": self.response(head, None)});
            events.extend([self.event("created", response.clone()), self.event("in_progress", response)]);
        }
        self.deltas(head, token.deltas, &mut events);
        events
    }

    fn end(&mut self, head: &Head, _: usize, mut end: End) -> Vec<Event> {
        let (mut events, status) = (Vec::new(), status(&end.finish));
        self.deltas(head, std::mem::take(&mut end.deltas), &mut events);
        if self.parts.is_empty() {
            self.begin_item(head, Kind::Text, &mut events);
        }
        self.end_item(head, status, &mut events);
        events.push(self.event(status, json!({"response": self.response(head, Some(&end))})));
        events
    }
}

fn status(finish: &Finish) -> &'static str {
    if *finish == Finish::Length { "incomplete" } else { "completed" }
}

fn item_id(head: &Head, index: usize, kind: &Kind) -> String {
    let prefix = match kind {
        Kind::Text => "msg",
        Kind::Reasoning => "rs",
        Kind::Call(_) => "fc",
    };
    head.item_id(prefix, 0, index)
}

fn item(head: &Head, index: usize, Part { kind, text }: &Part, status: &str) -> Value {
    let mut item = match kind {
        Kind::Text => {
            let content = json!([{"type": "output_text", "text": text, "annotations": [], "logprobs": []}]);
            json!({"type": "message", "role": "assistant", "content": content})
        }
        Kind::Reasoning => json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": text}]}),
        Kind::Call(name) => {
            json!({"type": "function_call", "call_id": head.item_id("call", 0, index), "name": name, "arguments": text})
        }
    };
    (item["id"], item["status"]) = (item_id(head, index, kind).into(), status.into());
    item
}

fn usage(counts: Counts, marked: u32) -> Value {
    json!({
        "input_tokens": counts.prompt,
        "input_tokens_details": {"cached_tokens": counts.cached, "cache_write_tokens": marked.saturating_sub(counts.cached)},
        "output_tokens": counts.output,
        "output_tokens_details": {"reasoning_tokens": counts.reasoning},
        "total_tokens": counts.prompt + counts.output,
    })
}
