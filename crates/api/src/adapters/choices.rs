//! What chat and completions share: a list of `choices`, a usage chunk and `[DONE]`.

use millrace_types::ids::TokenId;
use serde_json::{Value, json};

use super::logprobs::Names;
use super::{Answer, Api, Event, Head};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::{Context, Generation};
use crate::transcript::{Counts, End, Finish, Token};

pub(super) struct Choices {
    api: Api,
    stream: bool,
    is_flex: bool,
    include_usage: bool,
    continuous_usage: bool,
    pub return_token_ids: bool,
    pub names: Names,
    n: usize,
    /// Empty unless the response repeats something of them.
    prompts: Vec<Vec<TokenId>>,
    /// For each prompt, the cached tokens of its first sample so far. The other samples hit what that one has just computed.
    cached_tokens: Vec<u32>,
    /// The text of a chunk before and after its choices.
    envelope: Option<[String; 2]>,
}

impl Choices {
    pub(super) fn read(api: Api, context: &Context, fields: Fields, generation: &Generation) -> Result<Self, ApiError> {
        let options = fields.object("stream_options")?;
        if options.is_some() && !generation.stream {
            return Err(fields.invalid("stream_options", "is only allowed with stream: true"));
        }
        let option = |name| options.map_or(Ok(false), |options| options.flag(name));
        let (include_usage, return_token_ids) = (option("include_usage")?, fields.flag("return_token_ids")?);
        let repeats = return_token_ids || fields.flag("echo")? || fields.get("prompt_logprobs").is_some();
        Ok(Self {
            api,
            stream: generation.stream,
            is_flex: generation.extras.is_flex,
            include_usage,
            continuous_usage: option("continuous_usage_stats")? && include_usage,
            return_token_ids,
            names: Names::read(context, fields)?,
            n: generation.n,
            prompts: if repeats { generation.prompts.clone() } else { Vec::new() },
            cached_tokens: vec![0; generation.prompts.len()],
            envelope: None,
        })
    }

    pub(super) fn prompt_index(&self, choice: usize) -> usize {
        choice / self.n
    }

    pub(super) fn prompt(&self, choice: usize) -> &[TokenId] {
        self.prompts.get(self.prompt_index(choice)).map_or(&[], Vec::as_slice)
    }

    /// The fields that every choice has, for these tokens. `end` is given with the last.
    pub(super) fn choice(&self, index: usize, tokens: &[Token], end: Option<&End>) -> Value {
        let mut choice = json!({"index": index, "logprobs": null, "finish_reason": null});
        if let Some(end) = end {
            (choice["finish_reason"], choice["stop_reason"]) = match &end.finish {
                Finish::Stop => ("stop".into(), Value::Null),
                Finish::ToolCalls => ("tool_calls".into(), Value::Null),
                Finish::Length => ("length".into(), Value::Null),
                Finish::StopString(stop) => ("stop".into(), stop.as_str().into()),
                Finish::StopToken(token) => ("stop".into(), (*token).into()),
            };
        }
        if self.return_token_ids && !tokens.is_empty() {
            choice["token_ids"] = tokens.iter().map(|token| token.id).collect();
        }
        choice
    }

    fn wrap(&self, head: &Head, choices: Vec<Value>) -> Value {
        let object = match (self.api, self.stream) {
            (Api::Chat, true) => "chat.completion.chunk",
            (Api::Chat, false) => "chat.completion",
            _ => "text_completion",
        };
        let mut body = json!({"id": self.api.response_id(head.id), "object": object, "created": head.created, "model": head.model});
        body["choices"] = Value::Array(choices);
        if self.is_flex {
            body["service_tier"] = "flex".into();
        }
        body
    }

    pub(super) fn body(&self, head: &Head, choices: Vec<Value>, answers: &[Answer], total: Counts) -> Value {
        let mut body = self.wrap(head, choices);
        body["usage"] = usage(total);
        if let Some(timings) = answers.last().and_then(|answer| answer.end.timings.clone()) {
            body["millrace"] = timings;
        }
        body
    }

    /// With `include_usage`, every chunk before the last has a null usage, or that of the choice with this `index` so far.
    pub(super) fn chunk(&mut self, head: &Head, index: usize, choice: Value, mut counts: Counts) -> Value {
        let prompt = self.prompt_index(index);
        if index.is_multiple_of(self.n) {
            self.cached_tokens[prompt] = counts.cached;
        }
        counts.cached = self.cached_tokens[prompt];
        let mut chunk = self.wrap(head, vec![choice]);
        if self.include_usage {
            chunk["usage"] = if self.continuous_usage { usage(counts) } else { Value::Null };
        }
        chunk
    }

    /// The event that [`Self::chunk`] would give for a choice with one more field, without building JSON objects for each token.
    /// `None` if chunks have token ids or usage.
    pub(super) fn plain_chunk(&mut self, head: &Head, index: usize, field: &str, value: &impl serde::Serialize) -> Option<Event> {
        if self.return_token_ids || self.continuous_usage {
            return None;
        }
        if self.envelope.is_none() {
            let empty = Event::data(&self.chunk(head, index, Value::Null, Counts::default())).0;
            self.envelope = empty.rsplit_once("[null]").map(|(before, after)| [before.into(), after.into()]);
        }

        let [before, after] = self.envelope.as_ref()?;
        let value = serde_json::to_string(value).ok()?;
        Some(Event(
            [
                before,
                r#"[{"index":"#,
                &index.to_string(),
                r#","logprobs":null,"finish_reason":null,""#,
                field,
                "\":",
                &value,
                "}]",
                after,
            ]
            .concat(),
        ))
    }

    pub(super) fn last_chunk(&mut self, head: &Head, index: usize, choice: Value, end: End) -> Vec<Event> {
        let mut chunk = self.chunk(head, index, choice, end.counts);
        if let Some(timings) = end.timings {
            chunk["millrace"] = timings;
        }
        vec![Event::data(&chunk)]
    }

    pub(super) fn close(&self, head: &Head, total: Counts) -> (Option<Event>, Option<Event>) {
        let chunk = self.include_usage.then(|| Event::data(&self.body(head, Vec::new(), &[], total)));
        (chunk, Some(Event("data: [DONE]".into())))
    }
}

/// The text of `body`, with `choices` in its empty list of them.
pub(super) fn text_with(body: &Value, choices: impl Iterator<Item = Value>) -> String {
    // No string can hold this, because its quotes would be escaped.
    const OPENING: &str = r#""choices":["#;
    let mut text = body.to_string();
    let rest = text.split_off(text.find(OPENING).expect("every body has choices") + OPENING.len());

    for (index, choice) in choices.enumerate() {
        text += if index > 0 { "," } else { "" };
        text += &choice.to_string();
    }
    text + &rest
}

fn usage(counts: Counts) -> Value {
    let mut usage = json!({
        "prompt_tokens": counts.prompt,
        "completion_tokens": counts.output,
        "total_tokens": counts.prompt + counts.output,
        "prompt_tokens_details": {"cached_tokens": counts.cached},
    });
    if counts.reasoning > 0 {
        usage["completion_tokens_details"] = json!({"reasoning_tokens": counts.reasoning});
    }
    usage
}
