//! Each format as its chat template writes it, independently of the product's table, and what a client reads of an answer.

use super::values::serialisers::{JSON, Serialiser};
use crate::{model_with, question, tool};
use millrace_api::chat::{Chat, Delta, Overrides, Parser, ToolChoice};
use millrace_checkpoint::{Checkpoint, Matcher, TextCodec};
use serde_json::{Value, json};

/// A tool's name and its arguments, which are strings.
pub type Call = (String, Value);

pub struct Format {
    pub name: &'static str,
    /// What a template has that chooses the format.
    pub signs: &'static str,
    /// The tokens that may be special.
    pub special: &'static str,
    /// What stands before, between and after the calls.
    list: [&'static str; 3],
    /// With `NAME` and `ARGUMENTS`.
    call: &'static str,
    /// With `KEY`, and `JSON` or the unescaped `TEXT`.
    argument: &'static str,
    comma: &'static str,
}

const ENVELOPE: Format = Format {
    name: "",
    signs: "",
    special: "",
    list: ["", "", ""],
    call: r#"{"name": "NAME", "arguments": {ARGUMENTS}}"#,
    argument: r#""KEY": JSON"#,
    comma: ", ",
};
const PYTHON: Format = Format { call: "NAME(ARGUMENTS)", argument: "KEY=JSON", ..ENVELOPE };
const GLM: Format = Format {
    name: "glm45",
    signs: "<arg_key>",
    special: "<tool_call> </tool_call> <arg_key> </arg_key> <arg_value> </arg_value>",
    list: ["", "\n", ""],
    call: "<tool_call>NAME\nARGUMENTS</tool_call>",
    argument: "<arg_key>KEY</arg_key>\n<arg_value>TEXT</arg_value>\n",
    comma: "",
};
const DSML: Format = Format {
    name: "deepseek_v4",
    signs: "<｜DSML｜tool_calls>",
    special: "｜DSML｜",
    list: ["<｜DSML｜tool_calls>\n", "\n", "\n</｜DSML｜tool_calls>"],
    call: "<｜DSML｜invoke name=\"NAME\">\nARGUMENTS</｜DSML｜invoke>",
    argument: "<｜DSML｜parameter name=\"KEY\" string=\"true\">TEXT</｜DSML｜parameter>\n",
    comma: "",
};

pub static FORMATS: [Format; 21] = [
    Format {
        name: "qwen3_coder",
        signs: "<function= <parameter=",
        special: "<tool_call> </tool_call>",
        call: "<tool_call>\n<function=NAME>\nARGUMENTS</function>\n</tool_call>",
        argument: "<parameter=KEY>\nTEXT\n</parameter>\n",
        ..GLM
    },
    GLM,
    Format {
        name: "glm47",
        signs: "<arg_key></arg_key><arg_value>",
        list: ["", "", ""],
        call: "<tool_call>NAMEARGUMENTS</tool_call>",
        argument: "<arg_key>KEY</arg_key><arg_value>TEXT</arg_value>",
        ..GLM
    },
    Format {
        name: "minimax_m2",
        signs: "<minimax:tool_call>",
        special: "<minimax:tool_call> </minimax:tool_call>",
        list: ["<minimax:tool_call>\n", "\n", "\n</minimax:tool_call>"],
        call: "<invoke name=\"NAME\">\nARGUMENTS</invoke>",
        argument: "<parameter name=\"KEY\">TEXT</parameter>\n",
        comma: "",
    },
    DSML,
    Format {
        name: "deepseek_v32",
        signs: "<｜DSML｜function_calls>",
        list: ["<｜DSML｜function_calls>\n", "\n", "\n</｜DSML｜function_calls>"],
        ..DSML
    },
    Format {
        name: "gemma4",
        signs: "<|tool_call>",
        special: "<|tool_call> <tool_call|> <|\"|>",
        list: ["", "", ""],
        call: "<|tool_call>call:NAME{ARGUMENTS}<tool_call|>",
        argument: "KEY:<|\"|>TEXT<|\"|>",
        comma: ",",
    },
    Format {
        name: "hermes",
        signs: "<tool_call>",
        special: "<tool_call> </tool_call>",
        list: ["", "\n", ""],
        call: "<tool_call>\n{\"name\": \"NAME\", \"arguments\": {ARGUMENTS}}\n</tool_call>",
        ..ENVELOPE
    },
    Format {
        name: "llama3_json",
        signs: "<|start_header_id|> ipython",
        list: ["", "; ", ""],
        call: r#"{"name": "NAME", "parameters": {ARGUMENTS}}"#,
        ..ENVELOPE
    },
    Format { name: "mistral", signs: "[TOOL_CALLS]", special: "[TOOL_CALLS]", list: ["[TOOL_CALLS][", ", ", "]"], ..ENVELOPE },
    Format {
        name: "devstral",
        signs: "[TOOL_CALLS] [ARGS]",
        special: "[TOOL_CALLS] [ARGS]",
        call: "[TOOL_CALLS]NAME[ARGS]{ARGUMENTS}",
        ..ENVELOPE
    },
    Format {
        name: "deepseek_v3",
        signs: "<｜tool▁sep｜> ```json",
        list: ["<｜tool▁calls▁begin｜>", "\n", "<｜tool▁calls▁end｜>"],
        call: "<｜tool▁call▁begin｜>function<｜tool▁sep｜>NAME\n```json\n{ARGUMENTS}\n```<｜tool▁call▁end｜>",
        ..ENVELOPE
    },
    Format {
        name: "deepseek_v31",
        signs: "<｜tool▁sep｜>",
        list: ["<｜tool▁calls▁begin｜>", "", "<｜tool▁calls▁end｜>"],
        call: "<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>{ARGUMENTS}<｜tool▁call▁end｜>",
        ..ENVELOPE
    },
    Format {
        name: "openai",
        signs: "<|channel|> <|message|>",
        list: ["", "<|start|>assistant", ""],
        call: "<|channel|>commentary to=functions.NAME <|constrain|>json<|message|>{ARGUMENTS}<|call|>",
        ..ENVELOPE
    },
    Format { name: "phi4_mini_json", signs: "<|/tool|>", list: ["<|tool_call|>[", ", ", "]<|/tool_call|>"], ..ENVELOPE },
    Format {
        name: "kimi_k2",
        signs: "<|tool_call_begin|>",
        list: ["<|tool_calls_section_begin|>", "", "<|tool_calls_section_end|>"],
        call: "<|tool_call_begin|>functions.NAME:0<|tool_call_argument_begin|>{ARGUMENTS}<|tool_call_end|>",
        ..ENVELOPE
    },
    Format { name: "granite", signs: "<|start_of_role|>", list: ["<|tool_call|>[", ", ", "]"], ..ENVELOPE },
    Format { name: "nemotron_json", signs: "<TOOLCALL>", list: ["<TOOLCALL>[", ", ", "]</TOOLCALL>"], ..ENVELOPE },
    Format { name: "olmo3", signs: "<function_calls>", list: ["<function_calls>", "\n", "</function_calls>"], ..PYTHON },
    Format { name: "lfm2", signs: "<|tool_call_start|>", list: ["<|tool_call_start|>[", ", ", "]<|tool_call_end|>"], ..PYTHON },
    Format { name: "llama4_pythonic", signs: "[func_name1(", list: ["[", ", ", "]"], ..PYTHON },
];

pub fn format(name: &str) -> &'static Format {
    FORMATS.iter().find(|format| format.name == name).unwrap()
}

pub fn shell(command: &str) -> Call {
    ("shell".into(), json!({"cmd": command}))
}

pub fn save(text: &str, is_last: bool) -> Call {
    ("save".into(), if is_last { json!({"path": "a.xml", "text": text}) } else { json!({"text": text, "path": "a.xml"}) })
}

pub fn tools(strict: bool) -> Vec<Value> {
    let string = json!({"type": "string"});
    let shell = json!({"type": "object", "properties": {"cmd": string, "note": {"type": ["string", "null"]}}, "required": ["cmd"]});
    let save = json!({"type": "object", "properties": {"path": string, "text": string}, "required": ["path", "text"]});
    let mut tools = vec![tool("shell", shell), tool("save", save)];
    for tool in &mut tools {
        tool["function"]["strict"] = strict.into();
    }
    tools
}

impl Format {
    /// Whether a call can follow text.
    pub fn is_marked(&self) -> bool {
        !self.name.starts_with("llama")
    }

    pub fn is_unescaped(&self) -> bool {
        self.argument.contains("TEXT")
    }

    pub fn write(&self, calls: &[Call]) -> String {
        let argument = |(key, value): (&String, &Value)| match value.as_str().filter(|_| self.is_unescaped()) {
            Some(text) => self.argument.replace("KEY", key).replace("TEXT", text),
            None => self.argument.replace("KEY", key).replace("JSON", &value.to_string()),
        };
        let call = |(name, arguments): &Call| {
            let each: Vec<String> = arguments.as_object().unwrap().iter().map(argument).collect();
            self.call.replace("NAME", name).replace("ARGUMENTS", &each.join(self.comma))
        };
        let [open, separator, close] = self.list;
        format!("{open}{}{close}", calls.iter().map(call).collect::<Vec<_>>().join(separator))
    }

    /// The ways in which its models write values.
    pub fn serialisers(&self) -> &'static [Serialiser] {
        match self.argument {
            "KEY=JSON" => &[Serialiser::Repr, Serialiser::Python, Serialiser::JavaScript],
            _ if self.name == "gemma4" => &[Serialiser::Gemma],
            _ => &JSON,
        }
    }

    /// One call with arguments of any type.
    pub fn write_as(&self, name: &str, arguments: &Value, serialiser: Serialiser) -> String {
        let argument = |(key, value): (&String, &Value)| {
            let written = serialiser.write(value);
            let is_identifier = key.chars().all(|character| character.is_alphanumeric() || character == '_');
            let text = match value {
                _ if serialiser == Serialiser::Gemma => return format!("{key}:{written}"),
                _ if self.argument == "KEY=JSON" && is_identifier => return format!("{key}={written}"),
                _ if self.argument == "KEY=JSON" => return format!("\"{key}\"={written}"),
                _ if !self.is_unescaped() => return format!("{}: {written}", serialiser.key(key)),
                Value::String(text) => text.clone(),
                // Qwen3-Coder's template prints these with Jinja's `string`.
                Value::Null | Value::Bool(_) if self.name == "qwen3_coder" => Serialiser::Repr.write(value),
                _ => written,
            };
            let tags = self.argument.replace("string=\"true\"", &format!("string=\"{}\"", value.is_string()));
            tags.replace("KEY", key).replace("TEXT", &text)
        };
        let each: Vec<String> = arguments.as_object().unwrap().iter().map(argument).collect();
        let [open, _, close] = self.list;
        format!("{open}{}{close}", self.call.replace("NAME", name).replace("ARGUMENTS", &each.join(self.comma)))
    }

    /// What begins the markup before an unescaped value, and what closes the value.
    pub fn delimiters(&self) -> [&'static str; 2] {
        let close = self.argument.split_once("TEXT").unwrap().1.trim();
        let open = self.argument.split_once("KEY").unwrap().0.trim_end_matches('"');
        [if open.is_empty() { ":" } else { open }, close]
    }

    /// A call of `shell`, cut before and after each tag.
    pub fn tags(&self) -> Vec<String> {
        let call = self.write(&[shell("")]).replace('<', "\n<").replace('>', ">\n");
        call.lines().filter(|tag| !tag.is_empty()).map(str::to_owned).collect()
    }

    pub fn model(&self, is_special: bool) -> Checkpoint {
        let template = "{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% endfor %}";
        let special: Vec<&str> = self.special.split_whitespace().filter(|_| is_special).collect();
        model_with(&format!("{{# {} <think> #}}{template}", self.signs), &special)
    }

    pub fn parser(&self) -> Parser {
        let chat = Chat { tools: tools(false), ..question() };
        chat.plan(self.model(false).text.as_ref().unwrap(), Overrides::default()).unwrap().parser
    }

    pub fn strict(&self, is_special: bool, tool_choice: ToolChoice) -> Strict {
        Strict::of(&self.model(is_special), &Chat { tools: tools(true), tool_choice, ..question() })
    }
}

/// The grammar and the parser of a request.
pub struct Strict {
    text: TextCodec,
    end: u32,
    matcher: Matcher,
    parser: Parser,
}

impl Strict {
    pub fn of(model: &Checkpoint, chat: &Chat) -> Self {
        let text = model.text.clone().unwrap();
        let plan = chat.plan(&text, Overrides::default()).unwrap_or_else(|error| panic!("{}\n{chat:?}", error.message));
        let grammar = plan.grammar.unwrap();
        let matcher = model.grammars().unwrap().compile(&grammar).unwrap_or_else(|error| panic!("{error}\n{grammar}"));
        Self { text, end: model.config.eos[0], matcher, parser: plan.parser }
    }

    /// Whether the masks let the model write `text` and stop.
    pub fn allows(&self, text: &str) -> bool {
        let mut matcher = self.matcher.fork();
        for token in self.text.encode_bare(text).unwrap().into_iter().chain([self.end]) {
            let mask = matcher.allowed().unwrap_or_else(|error| panic!("{error} within {text}"));
            if mask[token as usize / 32] >> (token % 32) & 1 == 0 {
                return false;
            }
            matcher.advance(token).unwrap();
        }
        true
    }

    /// `None` if the grammar does not let the model write `text` and stop.
    pub fn read(&self, text: &str) -> Option<Outcome> {
        self.allows(text).then(|| read(&self.parser, text))
    }
}

#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    pub content: String,
    /// The calls whose arguments parse. An agent may run these even if the answer is cut off.
    pub calls: Vec<Call>,
    pub is_cut_off: bool,
}

impl Outcome {
    pub fn of(content: &str, calls: &[Call]) -> Self {
        Self { content: content.into(), calls: calls.into(), is_cut_off: false }
    }
}

/// The outcome of `text`, which must be the same whole and by character.
pub fn read(parser: &Parser, text: &str) -> Outcome {
    let whole = read_chunks(parser, [text]);
    assert_eq!(read_chunks(parser, text.split_inclusive(|_| true)), whole, "{text}");
    whole
}

pub fn read_chunks<'a>(parser: &Parser, chunks: impl IntoIterator<Item = &'a str>) -> Outcome {
    let mut parser = parser.clone();
    let mut deltas: Vec<Delta> = chunks.into_iter().flat_map(|chunk| parser.push(chunk)).collect();
    deltas.extend(parser.finish());
    let mut content = String::new();
    let mut calls = Vec::new();
    for delta in deltas {
        match delta {
            Delta::Content(text) => content += &text,
            Delta::Reasoning(_) => {}
            Delta::ToolCall { name, .. } => calls.push((name, String::new())),
            Delta::Arguments { index, json } => calls[index].1 += &json,
        }
    }
    let calls = calls.into_iter().filter_map(|(name, json)| Some((name, serde_json::from_str(&json).ok()?))).collect();
    Outcome { content, calls, is_cut_off: parser.has_broken_call() }
}
