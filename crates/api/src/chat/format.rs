//! How each model family writes tool calls and reasoning, and which family a chat template belongs to.
//!
//! A syntax is data: the prompt's writer, the grammar and the parser all read the same table, so they cannot disagree.

use super::{Overrides, gemma};
use millrace_checkpoint::{TemplateTraits, TextCodec, python_json};
use serde_json::{Map, Value};
use std::fmt;
use std::str::FromStr;

/// A kind of tool call format. Its names are those of vLLM's `--tool-call-parser`; the chat template decides between its variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolFormat {
    Hermes,
    Qwen3Coder,
    Llama3Json,
    Mistral,
    DeepSeekV3,
    DeepSeekV31,
    Glm45,
    Harmony,
    Phi4Mini,
    KimiK2,
}

/// A reasoning format. Its names are those of vLLM's `--reasoning-parser`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReasoningFormat {
    /// Reasoning stays in the content.
    None,
    /// `<think>` to `</think>`, or with Gemma 4's template its thought channel.
    Think,
    /// `[THINK]` to `[/THINK]`.
    Mistral,
    /// gpt-oss's channels.
    Harmony,
}

/// The first name of a format is the one that is displayed.
const TOOL_NAMES: &[(&str, ToolFormat)] = &[
    ("hermes", ToolFormat::Hermes),
    ("qwen3_coder", ToolFormat::Qwen3Coder),
    ("qwen3_xml", ToolFormat::Qwen3Coder),
    ("llama3_json", ToolFormat::Llama3Json),
    ("llama4_json", ToolFormat::Llama3Json),
    ("mistral", ToolFormat::Mistral),
    ("deepseek_v3", ToolFormat::DeepSeekV3),
    ("deepseek_v31", ToolFormat::DeepSeekV31),
    ("glm45", ToolFormat::Glm45),
    ("glm47", ToolFormat::Glm45),
    ("openai", ToolFormat::Harmony),
    ("phi4_mini_json", ToolFormat::Phi4Mini),
    ("kimi_k2", ToolFormat::KimiK2),
    ("minimax_m2", ToolFormat::Qwen3Coder),
    ("granite", ToolFormat::Hermes),
    ("granite4", ToolFormat::Hermes),
    ("olmo3", ToolFormat::Hermes),
    ("llama4_pythonic", ToolFormat::Hermes),
    ("gemma4", ToolFormat::Hermes),
    ("nemotron_json", ToolFormat::Hermes),
    ("deepseek_v32", ToolFormat::DeepSeekV31),
    ("deepseek_v4", ToolFormat::DeepSeekV31),
    ("lfm2", ToolFormat::Hermes),
];
const REASONING_NAMES: &[(&str, ReasoningFormat)] = &[
    ("none", ReasoningFormat::None),
    ("deepseek_r1", ReasoningFormat::Think),
    ("deepseek_v3", ReasoningFormat::Think),
    ("qwen3", ReasoningFormat::Think),
    ("glm45", ReasoningFormat::Think),
    ("glm47", ReasoningFormat::Think),
    ("kimi_k2", ReasoningFormat::Think),
    ("minimax_m2", ReasoningFormat::Think),
    ("olmo3", ReasoningFormat::Think),
    ("deepseek_v4", ReasoningFormat::Think),
    ("nemotron_v3", ReasoningFormat::Think),
    ("nano_v3", ReasoningFormat::Think),
    ("super_v3", ReasoningFormat::Think),
    ("gemma4", ReasoningFormat::Think),
    ("mistral", ReasoningFormat::Mistral),
    ("openai_gptoss", ReasoningFormat::Harmony),
];

fn named<T: Copy>(names: &[(&str, T)], name: &str) -> Result<T, String> {
    let known = || names.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let found = names.iter().find(|(known, _)| *known == name);
    found.map(|(_, format)| *format).ok_or_else(|| format!("unknown parser {name:?}; the parsers are {}", known()))
}

fn name_of<T: PartialEq>(names: &[(&'static str, T)], format: &T) -> &'static str {
    names.iter().find(|(_, known)| known == format).map_or("", |(name, _)| name)
}

impl FromStr for ToolFormat {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        named(TOOL_NAMES, name)
    }
}

impl FromStr for ReasoningFormat {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        named(REASONING_NAMES, name)
    }
}

impl fmt::Display for ToolFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(name_of(TOOL_NAMES, self))
    }
}

impl fmt::Display for ReasoningFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(name_of(REASONING_NAMES, self))
    }
}

/// Literal text, cut wherever a special token may begin or end. The parser allows any whitespace between pieces.
pub(super) type Pieces = &'static [&'static str];

/// The tokens that may be special although they are only part of a piece.
pub(super) const INNER_TOKENS: Pieces = &[DSML_SIGN, gemma::QUOTE, "<|channel>"];

/// A piece that stands for an id that the model makes up for its call.
pub(super) const CALL_ID: &str = "\0";

/// Calls are written `open (head NAME middle ARGUMENTS tail) (separator ...)* close`.
#[derive(Debug)]
pub(super) struct Syntax {
    pub open: Pieces,
    pub head: Pieces,
    pub middle: Pieces,
    pub body: Body,
    pub tail: Pieces,
    pub separator: Pieces,
    pub close: Pieces,
}

#[derive(Debug)]
pub(super) enum Body {
    /// The arguments are a JSON object.
    Json,
    /// The name and the arguments are members of one JSON object, the arguments under this quoted key.
    Envelope(&'static str),
    /// Each argument has tags of its own.
    Tags(Tags),
    /// Python's keyword arguments: `(a="b", c=1)`.
    Python,
    /// Gemma 4's notation: `{a:<|"|>b<|"|>,c:1}`.
    Gemma,
}

/// An argument is written `key_open KEY key_close padding VALUE padding value_close end`.
#[derive(Debug)]
pub(super) struct Tags {
    pub key_open: &'static str,
    pub key_close: Pieces,
    pub padding: &'static str,
    pub value_close: &'static str,
    pub end: &'static str,
    /// The key is followed by [`STRING_ATTRIBUTE`] and `true` or `false`, which says whether the value is a string or JSON.
    pub typed: bool,
}

const STRING_ATTRIBUTE: &str = "\" string=\"";

const BARE: Syntax = Syntax { open: &[], head: &[], middle: &[], body: Body::Json, tail: &[], separator: &[], close: &[] };
const JSON_LIST: Syntax = Syntax { body: Body::Envelope("\"arguments\""), separator: &[", "], close: &["]"], ..BARE };
const PARAMETER: Tags =
    Tags { key_open: "<parameter=", key_close: &[">"], padding: "\n", value_close: "</parameter>", end: "\n", typed: false };
const NAMED_PARAMETER: Tags = Tags { key_open: "<parameter name=\"", key_close: &["\"", ">"], padding: "", ..PARAMETER };
const HERMES: Syntax =
    Syntax { head: &["<tool_call>", "\n"], tail: &["\n", "</tool_call>"], separator: &["\n"], close: &[], ..JSON_LIST };
/// Granite 3.1's.
const HERMES_LIST: Syntax = Syntax { open: &["<tool_call>", "["], close: &["]", "</tool_call>"], ..JSON_LIST };
const QWEN3_CODER: Syntax = Syntax {
    head: &["<tool_call>", "\n", "<function="],
    middle: &[">", "\n"],
    body: Body::Tags(PARAMETER),
    tail: &["</function>", "\n", "</tool_call>"],
    separator: &["\n"],
    ..BARE
};
/// Qwen3-Coder often leaves out the outer tag.
const QWEN3_CODER_SHORT: Syntax = Syntax { head: &["<function="], ..QWEN3_CODER };
const GLM_ARGUMENT: Tags =
    Tags { key_open: "<arg_key>", key_close: &["</arg_key>", "\n", "<arg_value>"], value_close: "</arg_value>", ..NAMED_PARAMETER };
const GLM: Syntax = Syntax {
    head: &["<tool_call>"],
    middle: &["\n"],
    body: Body::Tags(GLM_ARGUMENT),
    tail: &["</tool_call>"],
    separator: &["\n"],
    ..BARE
};
/// From GLM-4.7 on there are no line feeds.
const GLM_47: Syntax = Syntax {
    middle: &[],
    body: Body::Tags(Tags { key_close: &["</arg_key>", "<arg_value>"], end: "", ..GLM_ARGUMENT }),
    separator: &[],
    ..GLM
};
const LLAMA: Syntax = Syntax { body: Body::Envelope("\"parameters\""), separator: &["; "], ..BARE };
const LLAMA_TAGGED: Syntax = Syntax { open: &["<|python_tag|>"], ..LLAMA };
const MISTRAL_LIST: Syntax = Syntax { open: &["[TOOL_CALLS]", "["], ..JSON_LIST };
const MISTRAL_ARGS: Syntax = Syntax { head: &["[TOOL_CALLS]"], middle: &["[ARGS]"], ..BARE };
const MISTRAL_ID_ARGS: Syntax = Syntax { middle: &["[CALL_ID]", CALL_ID, "[ARGS]"], ..MISTRAL_ARGS };
const MISTRAL_SHORT: Syntax = Syntax { middle: &[], ..MISTRAL_ARGS };
const MISTRAL_OBJECT: Syntax = Syntax { body: Body::Envelope("\"arguments\""), ..MISTRAL_SHORT };
const DEEPSEEK_V31: Syntax = Syntax {
    open: &["<｜tool▁calls▁begin｜>"],
    head: &["<｜tool▁call▁begin｜>"],
    middle: &["<｜tool▁sep｜>"],
    tail: &["<｜tool▁call▁end｜>"],
    close: &["<｜tool▁calls▁end｜>"],
    ..BARE
};
const DEEPSEEK_V3: Syntax = Syntax {
    head: &["<｜tool▁call▁begin｜>", "function", "<｜tool▁sep｜>"],
    middle: &["\n", "```json", "\n"],
    tail: &["\n", "```", "<｜tool▁call▁end｜>"],
    separator: &["\n"],
    ..DEEPSEEK_V31
};
const PHI: Syntax = Syntax { open: &["<|tool_call|>", "["], close: &["]", "<|/tool_call|>"], ..JSON_LIST };
const PHI_FUNCTOOLS: Syntax = Syntax { open: &["functools", "["], ..JSON_LIST };
const KIMI: Syntax = Syntax {
    open: &["<|tool_calls_section_begin|>"],
    head: &["<|tool_call_begin|>", "functions."],
    middle: &[":", CALL_ID, "<|tool_call_argument_begin|>"],
    tail: &["<|tool_call_end|>"],
    close: &["<|tool_calls_section_end|>"],
    ..BARE
};
const KIMI_SHORT: Syntax = Syntax { head: &["<|tool_call_begin|>"], ..KIMI };
const MINIMAX: Syntax = Syntax {
    open: &["<minimax:tool_call>", "\n"],
    head: &["<invoke name=\""],
    middle: &["\">", "\n"],
    body: Body::Tags(NAMED_PARAMETER),
    tail: &["</invoke>"],
    separator: &["\n"],
    close: &["\n", "</minimax:tool_call>"],
};
const DEEPSEEK_V32: Syntax = Syntax {
    open: &["<｜DSML｜function_calls>", "\n"],
    head: &["<｜DSML｜invoke name=\""],
    body: Body::Tags(Tags {
        key_open: "<｜DSML｜parameter name=\"",
        value_close: "</｜DSML｜parameter>",
        typed: true,
        ..NAMED_PARAMETER
    }),
    tail: &["</｜DSML｜invoke>"],
    close: &["\n", "</｜DSML｜function_calls>"],
    ..MINIMAX
};
const DEEPSEEK_V4: Syntax =
    Syntax { open: &["<｜DSML｜tool_calls>", "\n"], close: &["\n", "</｜DSML｜tool_calls>"], ..DEEPSEEK_V32 };
/// V4 sometimes misspells the outer tag, and closes it in either spelling.
const DEEPSEEK_V4_JOINED: Syntax =
    Syntax { open: &["<｜DSML｜toolcalls>"], close: &["</｜DSML｜toolcalls>", "</｜DSML｜tool_calls>"], ..DEEPSEEK_V32 };
const DEEPSEEK_V4_SHORT: Syntax =
    Syntax { open: &["<｜DSML｜tool>"], close: &["</｜DSML｜tool>", "</｜DSML｜tool_calls>"], ..DEEPSEEK_V32 };
const GEMMA: Syntax = Syntax { head: &[GEMMA_SIGN, "call:"], body: Body::Gemma, tail: &[gemma::CALL_END], ..BARE };
/// Some checkpoints leave out the word.
const GEMMA_SHORT: Syntax = Syntax { head: &[GEMMA_SIGN, ":"], ..GEMMA };
const NEMOTRON: Syntax = Syntax { open: &[NEMOTRON_SIGN, "["], close: &["]", "</TOOLCALL>"], ..JSON_LIST };
const GRANITE: Syntax = Syntax { open: &["<|tool_call|>", "["], ..JSON_LIST };
const PYTHON_LIST: Syntax = Syntax { open: &["["], body: Body::Python, ..JSON_LIST };
const PYTHON_TAGGED: Syntax = Syntax { open: &["<|python_start|>", "["], close: &["]", "<|python_end|>"], ..PYTHON_LIST };
pub(super) const LFM2: Syntax = Syntax { open: &[LFM2_SIGNS[0], "["], close: &["]", "<|tool_call_end|>"], ..PYTHON_LIST };
const OLMO: Syntax = Syntax { open: &["<function_calls>"], separator: &["\n"], close: &["</function_calls>"], ..PYTHON_LIST };
const OLMO_COMMAS: Syntax = Syntax { separator: &[", "], ..OLMO };
const OLMO_BARE: Syntax = Syntax { open: &[], ..OLMO };
/// A call is the last message of a turn, and its `<|call|>` is an end token. `harmony.rs` reads the other forms of the header.
const HARMONY: Syntax =
    Syntax { head: &["<|channel|>", "commentary to=functions."], middle: &[" ", "<|constrain|>", "json", "<|message|>"], ..BARE };
const HARMONY_MARKERS: Pieces = &["<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"];

impl Syntax {
    /// Calls, each a name with its arguments, as the model would write them.
    pub fn write(&self, calls: &[(&str, Map<String, Value>)]) -> String {
        let written = calls.iter().enumerate().map(|(index, (name, arguments))| {
            let middle = self.middle.concat().replace(CALL_ID, &index.to_string());
            let json = || python_json(&arguments.clone().into());
            let call = match &self.body {
                Body::Json => format!("{name}{middle}{}", json()),
                Body::Envelope(key) => format!("{{\"name\": {}, {key}: {}}}", Value::from(*name), json()),
                Body::Tags(tags) => format!("{name}{middle}{}", arguments.iter().map(|each| tags.write(each)).collect::<String>()),
                Body::Gemma => format!("{name}{}", gemma::write(&arguments.clone().into())),
                Body::Python => {
                    let each = arguments.iter().map(|(key, value)| format!("{}={}", keyword(key), python_json(value)));
                    format!("{name}({})", each.collect::<Vec<_>>().join(", "))
                }
            };
            [self.head.concat(), call, self.tail.concat()].concat()
        });
        [self.open.concat(), written.collect::<Vec<_>>().join(&self.separator.concat()), self.close.concat()].concat()
    }

    /// The piece that announces a call in the middle of text, if there is one.
    pub fn trigger(&self) -> Option<&'static str> {
        self.open.first().or(self.head.first()).copied().filter(|piece| *piece != "[")
    }

    /// The tags that may follow a call's arguments.
    pub(crate) fn closing_markers(&self) -> Vec<&'static str> {
        let is_tag = |piece: &&str| piece.len() > 2 && piece.starts_with(['<', '[', '`']);
        [self.tail, self.close, self.head, self.open].concat().into_iter().filter(is_tag).collect()
    }

    /// Whether a call has a marker, so that it cannot be mistaken for an answer in JSON.
    pub fn is_marked(&self) -> bool {
        self.trigger().is_some()
    }

    /// Whether it is DeepSeek's DSML.
    pub(crate) fn is_typed(&self) -> bool {
        matches!(&self.body, Body::Tags(tags) if tags.typed)
    }

    fn pieces(&self) -> impl Iterator<Item = &'static str> {
        let tags = match &self.body {
            Body::Tags(tags) => [tags.key_close, &[tags.key_open, tags.value_close]].concat(),
            Body::Gemma => vec![gemma::QUOTE],
            _ => Vec::new(),
        };
        [self.open, self.head, self.middle, self.tail, self.close, &tags].concat().into_iter()
    }
}

/// An argument's name in a Python call; in quotes if it is no identifier.
pub(super) fn keyword(key: &str) -> String {
    let plain = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if plain { key.to_owned() } else { Value::from(key).to_string() }
}

impl Tags {
    /// What stands between a key and `key_close`.
    pub fn attribute(&self, is_string: bool) -> String {
        if self.typed { format!("{STRING_ATTRIBUTE}{is_string}") } else { String::new() }
    }

    fn write(&self, (key, value): (&String, &Value)) -> String {
        let Self { key_open, padding, value_close, end, .. } = self;
        let attribute = self.attribute(value.is_string());
        let value = value.as_str().map_or_else(|| python_json(value), str::to_owned);
        format!("{key_open}{key}{attribute}{}{padding}{value}{padding}{value_close}{end}", self.key_close.concat())
    }
}

/// Where an answer begins with respect to reasoning.
#[derive(Clone, Copy, Debug)]
pub(super) enum Thinking {
    /// The model does not reason, or the prompt has closed the reasoning.
    Off,
    Optional {
        open: &'static str,
        close: &'static str,
    },
    /// The prompt has opened it.
    Open {
        close: &'static str,
    },
    /// `in_message`: the prompt ends inside the final message, not before a header.
    Harmony {
        in_message: bool,
    },
}

/// The formats of one model.
#[derive(Debug)]
pub(super) struct Dialect {
    pub tools: ToolFormat,
    /// The first is written and enforced; all are parsed.
    pub syntaxes: &'static [Syntax],
    /// The template renders tools, so the model was trained on them.
    pub native: bool,
    reasoning: ReasoningFormat,
    /// The markers of [`ReasoningFormat::Think`].
    think: (&'static str, &'static str),
}

impl Dialect {
    pub fn of(traits: &TemplateTraits, text: &TextCodec, overrides: Overrides) -> Self {
        let template = traits.source.as_str();
        let tools = overrides.tool_parser.unwrap_or_else(|| detect_tools(template));
        let think = if template.contains(gemma::THOUGHT.1) { gemma::THOUGHT } else { ("<think>", "</think>") };
        let reasoning = match overrides.reasoning_parser {
            // Channels carry calls and reasoning alike, so neither can be parsed without the other.
            _ if tools == ToolFormat::Harmony => ReasoningFormat::Harmony,
            Some(chosen) => chosen,
            None if template.contains(think.0) || template.contains(think.1) => ReasoningFormat::Think,
            None if template.contains("[THINK]") || text.special_id("[THINK]").is_some() => ReasoningFormat::Mistral,
            None => ReasoningFormat::None,
        };
        let tools = if reasoning == ReasoningFormat::Harmony { ToolFormat::Harmony } else { tools };
        Self { tools, syntaxes: tools.syntaxes(template), native: traits.renders_tools, reasoning, think }
    }

    /// `continued` is the content of the message that the answer continues.
    pub fn thinking(&self, prompt: &str, continued: Option<&str>) -> Thinking {
        let (open, close) = match self.reasoning {
            ReasoningFormat::None => return Thinking::Off,
            ReasoningFormat::Harmony => return Thinking::Harmony { in_message: continued.is_some() },
            ReasoningFormat::Think => self.think,
            ReasoningFormat::Mistral => ("[THINK]", "[/THINK]"),
        };
        match continued {
            Some(content) if content.rfind(open) > content.rfind(close) => Thinking::Open { close },
            Some(content) if !content.trim().is_empty() => Thinking::Off,
            _ if prompt.trim_end().ends_with(open) => Thinking::Open { close },
            _ if prompt.trim_end().ends_with(close) => Thinking::Off,
            _ => Thinking::Optional { open, close },
        }
    }

    /// The pieces that are special tokens of this model, with their ids.
    pub fn markers(&self, text: &TextCodec, with_calls: bool) -> Vec<(&'static str, u32)> {
        let mut pieces: Vec<&str> = match self.reasoning {
            ReasoningFormat::None => Vec::new(),
            ReasoningFormat::Think => vec![self.think.0, self.think.1],
            ReasoningFormat::Mistral => vec!["[THINK]", "[/THINK]"],
            ReasoningFormat::Harmony => HARMONY_MARKERS.to_vec(),
        };
        pieces.extend(self.syntaxes.iter().filter(|_| with_calls).flat_map(Syntax::pieces));
        let inner: Vec<&str> =
            INNER_TOKENS.iter().copied().filter(|token| pieces.iter().any(|piece| piece.contains(token))).collect();
        pieces.extend(inner);
        pieces.sort_unstable();
        pieces.dedup();
        pieces.into_iter().filter_map(|piece| Some((piece, text.special_id(piece)?))).collect()
    }
}

impl ToolFormat {
    pub(super) fn syntaxes(self, template: &str) -> &'static [Syntax] {
        match self {
            Self::Hermes if template.contains(PYTHON_SIGN) => &[PYTHON_LIST, PYTHON_TAGGED],
            Self::Hermes if template.contains(GEMMA_SIGN) => &[GEMMA, GEMMA_SHORT],
            Self::Hermes if template.contains(NEMOTRON_SIGN) => &[NEMOTRON],
            Self::Hermes if LFM2_SIGNS.iter().any(|sign| template.contains(sign)) => &[LFM2],
            Self::Hermes if template.contains("<tool_call>") => &[HERMES, HERMES_LIST],
            Self::Hermes if template.contains("<function_calls>") => &[OLMO, OLMO_COMMAS, OLMO_BARE],
            Self::Hermes if template.contains("<|start_of_role|>") => &[GRANITE, HERMES_LIST],
            Self::Hermes => &[HERMES, HERMES_LIST],
            Self::Qwen3Coder if template.contains("<minimax:tool_call>") => &[MINIMAX],
            Self::Qwen3Coder => &[QWEN3_CODER, QWEN3_CODER_SHORT],
            Self::Llama3Json => &[LLAMA, LLAMA_TAGGED],
            Self::Mistral if template.contains("[CALL_ID]") => {
                &[MISTRAL_ID_ARGS, MISTRAL_ARGS, MISTRAL_LIST, MISTRAL_SHORT, MISTRAL_OBJECT]
            }
            Self::Mistral if template.contains("[ARGS]") => {
                &[MISTRAL_ARGS, MISTRAL_ID_ARGS, MISTRAL_LIST, MISTRAL_SHORT, MISTRAL_OBJECT]
            }
            Self::Mistral => &[MISTRAL_LIST, MISTRAL_ARGS, MISTRAL_ID_ARGS, MISTRAL_SHORT, MISTRAL_OBJECT],
            Self::DeepSeekV3 => &[DEEPSEEK_V3],
            Self::DeepSeekV31 if !template.contains(DSML_SIGN) => &[DEEPSEEK_V31],
            Self::DeepSeekV31 if template.contains("function_calls>") => &[DEEPSEEK_V32],
            Self::DeepSeekV31 => &[DEEPSEEK_V4, DEEPSEEK_V4_JOINED, DEEPSEEK_V4_SHORT],
            Self::Glm45 if template.contains("</arg_key><arg_value>") => &[GLM_47],
            Self::Glm45 => &[GLM],
            Self::Harmony => &[HARMONY],
            Self::Phi4Mini if template.contains("functools") => &[PHI_FUNCTOOLS, PHI],
            Self::Phi4Mini => &[PHI, PHI_FUNCTOOLS],
            Self::KimiK2 => &[KIMI, KIMI_SHORT],
        }
    }
}

/// From the example with which Llama's templates ask for Python calls.
const PYTHON_SIGN: &str = "[func_name1(";
const GEMMA_SIGN: &str = gemma::CALL_BEGIN;
const NEMOTRON_SIGN: &str = "<TOOLCALL>";
/// Older templates write only the list of tools.
const LFM2_SIGNS: Pieces = &["<|tool_call_start|>", "<|tool_list_start|>", "List of tools: ["];
const DSML_SIGN: &str = "｜DSML｜";

/// By the markers that the template writes; the more specific come first.
fn detect_tools(template: &str) -> ToolFormat {
    let signs: [(&[&str], ToolFormat); 18] = [
        (&["<|channel|>", "<|message|>"], ToolFormat::Harmony),
        (&[PYTHON_SIGN], ToolFormat::Hermes),
        (&[GEMMA_SIGN], ToolFormat::Hermes),
        (&[NEMOTRON_SIGN], ToolFormat::Hermes),
        (&[DSML_SIGN], ToolFormat::DeepSeekV31),
        (&["<minimax:tool_call>"], ToolFormat::Qwen3Coder),
        (&["<arg_key>"], ToolFormat::Glm45),
        (&["<function=", "<parameter="], ToolFormat::Qwen3Coder),
        (&["<tool_call>"], ToolFormat::Hermes),
        (&["[TOOL_CALLS]"], ToolFormat::Mistral),
        (&["<｜tool▁sep｜>", "```json"], ToolFormat::DeepSeekV3),
        (&["<｜tool▁sep｜>"], ToolFormat::DeepSeekV31),
        (&["<|tool_call_begin|>"], ToolFormat::KimiK2),
        (&["tool_declare<|im_middle|>"], ToolFormat::KimiK2),
        (&["<|/tool|>"], ToolFormat::Phi4Mini),
        (&["functools["], ToolFormat::Phi4Mini),
        (&["<|start_header_id|>", "ipython"], ToolFormat::Llama3Json),
        (&["<|header_start|>", "\"parameters\""], ToolFormat::Llama3Json),
    ];
    let found = signs.into_iter().find(|(signs, _)| signs.iter().all(|sign| template.contains(sign)));
    found.map_or(ToolFormat::Hermes, |(_, format)| format)
}
