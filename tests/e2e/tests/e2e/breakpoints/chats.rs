//! Everyday sequences of chats, and their requests in each API.

use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Chat,
    Responses,
    Messages,
}

pub const APIS: [Api; 3] = [Api::Chat, Api::Responses, Api::Messages];

#[derive(Clone)]
pub enum Turn {
    Question(String),
    /// Reasoning, a call and its result, which all carry this number.
    Step(usize),
    Answer(String),
}

#[derive(Clone)]
pub struct Chat {
    pub system: String,
    pub turns: Vec<Turn>,
    pub thinks: bool,
    /// The system prompt and the last question are marked for an hour. Only the Messages API sends that.
    pub is_marked: bool,
}

/// Some requests, and a last one that shares a prefix with them.
pub struct Case {
    pub name: &'static str,
    pub earlier: Vec<Chat>,
    pub last: Chat,
}

/// A text that differs from others in its first byte.
pub fn text(first: char, bytes: usize) -> String {
    std::iter::once(first).chain("the wheel turns and ".chars().cycle()).take(bytes - 1).chain(['.']).collect()
}

pub fn question(first: char) -> Turn {
    Turn::Question(text(first, 60))
}

fn answer(first: char) -> Turn {
    Turn::Answer(text(first, 200))
}

impl Case {
    /// The requests for each of `turns` that the model answers, and then one for `last`. No two cases share a system prompt.
    fn new(name: &'static str, turns: &[Turn], last: &[Turn]) -> Self {
        let chat = |turns: &[Turn]| Chat {
            system: format!("{name}: {}", text('S', 400)),
            turns: turns.to_vec(),
            thinks: true,
            is_marked: false,
        };
        let asked = (1..=turns.len()).filter(|count| !matches!(turns[count - 1], Turn::Answer(_)));
        Self { name, earlier: asked.map(|count| chat(&turns[..count])).collect(), last: chat(last) }
    }

    fn with(mut self, change: impl Fn(&mut Chat)) -> Self {
        for chat in self.earlier.iter_mut().chain([&mut self.last]) {
            change(chat);
        }
        self
    }

    pub fn all() -> Vec<Self> {
        let long = |first| Turn::Question(text(first, 300));
        let agent = [long('A'), Turn::Step(1), Turn::Step(2), answer('a'), long('B'), Turn::Step(3), answer('b'), question('C')];
        let talk = [question('A'), answer('a'), question('B'), answer('b'), long('C')];
        vec![
            Self::new("a second question", &agent[..3], &agent[..5]),
            Self::new("a third question", &agent[..6], &agent),
            Self::new("an edited message", &talk, &[&talk[..4], &[question('D')]].concat()),
            Self::new("an edited question after its loop", &agent[..6], &[&agent[..4], &[question('D')]].concat()),
            Self::new("compaction", &talk, &[long('Z')]),
            Self::new("a second chat", &[long('A')], &[question('B')]),
            Self::new("a marked turn again", &talk, &talk[..3]).with(|chat| chat.is_marked = true),
        ]
    }

    /// A conversation that only grows, without thinking. Its first question is longer by `padding` bytes.
    pub fn growing(padding: usize) -> Self {
        let turns = [Turn::Question(text('A', 300 + padding)), answer('a'), question('B')];
        Self::new("the next turn", &turns[..1], &turns).with(|chat| chat.thinks = false)
    }

    /// Two questions with marks. The first is longer by `padding` bytes.
    pub fn marked(padding: usize) -> Self {
        let turns = [Turn::Question(text('A', 300 + padding)), answer('a'), question('B')];
        Self::new("a marked question", &turns[..1], &turns).with(|chat| chat.is_marked = true)
    }
}

impl Api {
    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
        }
    }

    /// The field with a request's turns.
    pub fn list(self) -> &'static str {
        if self == Self::Responses { "input" } else { "messages" }
    }

    pub fn body(self, chat: &Chat) -> Value {
        let schema = json!({"type": "object", "properties": {"path": {"type": "string", "description": "Where."}}});
        let function = json!({"name": "read", "description": "Reads.", "parameters": schema});
        let mut items: Vec<Value> = chat.turns.iter().flat_map(|turn| self.items(turn)).collect();
        let mut body = match self {
            Self::Chat => {
                items.insert(0, json!({"role": "system", "content": chat.system}));
                json!({"tools": [{"type": "function", "function": function}], "max_tokens": 6, "return_token_ids": true})
            }
            Self::Responses => {
                let mut tool = function;
                tool["type"] = "function".into();
                json!({"instructions": chat.system, "tools": [tool], "max_output_tokens": 6})
            }
            Self::Messages => {
                let tool = json!({"name": "read", "description": "Reads.", "input_schema": schema});
                let mut system = json!({"type": "text", "text": chat.system});
                if chat.is_marked {
                    let mark = json!({"type": "ephemeral", "ttl": "1h"});
                    system["cache_control"] = mark.clone();
                    let last = items.last_mut().unwrap();
                    last["content"] = json!([{"type": "text", "text": last["content"], "cache_control": mark}]);
                }
                json!({"system": [system], "tools": [tool], "max_tokens": 6})
            }
        };
        body[self.list()] = items.into();
        body["chat_template_kwargs"] = json!({"enable_thinking": chat.thinks});
        body["temperature"] = 0.into();
        body["millrace_timings"] = true.into();
        body
    }

    pub fn items(self, turn: &Turn) -> Vec<Value> {
        let number = match turn {
            Turn::Question(text) => return vec![json!({"role": "user", "content": text})],
            Turn::Answer(text) => return vec![json!({"role": "assistant", "content": text})],
            Turn::Step(number) => number,
        };
        let id = format!("call{number:05}");
        let reasoning = format!("Step {number}: {}", text('R', 50));
        let result = format!("{number}: {}", text('T', 150));
        let arguments = json!({"path": "log"});
        match self {
            Self::Chat => {
                let call = json!({"id": id, "type": "function", "function": {"name": "read", "arguments": arguments.to_string()}});
                vec![
                    json!({"role": "assistant", "content": "", "reasoning_content": reasoning, "tool_calls": [call]}),
                    json!({"role": "tool", "tool_call_id": id, "content": result}),
                ]
            }
            Self::Responses => vec![
                json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": reasoning}]}),
                json!({"type": "function_call", "call_id": id, "name": "read", "arguments": arguments.to_string()}),
                json!({"type": "function_call_output", "call_id": id, "output": result}),
            ],
            Self::Messages => {
                let thought = json!({"type": "thinking", "thinking": reasoning, "signature": ""});
                let call = json!({"type": "tool_use", "id": id, "name": "read", "input": arguments});
                vec![
                    json!({"role": "assistant", "content": [thought, call]}),
                    json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": id, "content": result}]}),
                ]
            }
        }
    }

    pub fn cached_tokens(self, response: &Value) -> usize {
        let pointer = match self {
            Self::Chat => "/usage/prompt_tokens_details/cached_tokens",
            Self::Responses => "/usage/input_tokens_details/cached_tokens",
            Self::Messages => "/usage/cache_read_input_tokens",
        };
        response.pointer(pointer).and_then(Value::as_u64).unwrap() as usize
    }

    /// What the model wrote, without the ids of a response.
    pub fn output(self, response: &Value) -> Vec<Value> {
        let each = |list: &str, names: &[&str]| {
            let items = response[list].as_array().unwrap().iter();
            items.flat_map(|item| names.iter().map(|name| item[*name].clone())).collect()
        };
        match self {
            Self::Chat => response["choices"][0]["token_ids"].as_array().unwrap().clone(),
            Self::Responses => each("output", &["content"]),
            Self::Messages => each("content", &["text", "thinking"]),
        }
    }
}
