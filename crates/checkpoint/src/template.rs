//! Chat templates: OpenAI messages in, one prompt out, as transformers' `apply_chat_template` renders it.
//!
//! A template is a program that came with the model, so it runs with a budget of steps and of output. It sees the request, the special
//! tokens and the date; no files, no environment. The text and lists that it builds count as steps too.
//! Settings: transformers `chat_template_utils.py`.

use crate::template_effort::Efforts;
use crate::template_fit::{Fit, LONG_CHAT_MESSAGES, Misfit, last_text, shows_all};
use crate::template_python::{self, value_of};
use crate::template_schemas::SchemaRendering;
use crate::{TextError, call_arguments, normalize_with_parts, python_json, strftime, template_file, template_kimi};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, ErrorKind, Value};
use serde_json::{Map, Value as Json, json};
use std::collections::BTreeMap;
use std::io;
use std::sync::OnceLock;

/// Steps that rendering a short chat may take; a message takes some 30.
pub(crate) const CHAT_FUEL: u64 = 4_000_000;
/// Some templates, such as Gemma 4's, scan the chat for each message. A long chat gets so many steps a message, up to a limit.
const MESSAGE_FUEL: u64 = 32_000;
const LONG_CHAT_FUEL_MAX: u64 = 8 * CHAT_FUEL;
/// A template that appends to one string copies the chat several times for each message, and a step pays for 64 copied bytes.
/// A chat gets a further step for so many of its bytes times its messages, up to a limit.
const COPIED_BYTES_PER_FUEL: u64 = 8;
const COPY_FUEL_MAX: u64 = 128 * CHAT_FUEL;
/// Longest rendered prompt, in bytes.
pub(crate) const CHAT_TEXT_BYTES_MAX: usize = crate::text::TEXT_BYTES_MAX;
const NAME: &str = "chat_template";
/// Appended to a message that is to be continued, to find its end in the prompt.
const CONTINUE_TAG: &str = "CONTINUE_FINAL_MESSAGE_TAG ";

/// Special tokens by the name of their template variable, such as `bos_token`. One that the model lacks stays undefined.
pub(crate) type SpecialTokens = BTreeMap<String, String>;

/// What a template gets beside the messages.
#[derive(Clone, Copy, Debug)]
pub struct ChatOptions<'a> {
    /// In OpenAI's shape. With none, the template's `tools` is `None`.
    pub tools: &'a [Json],
    /// For templates that do retrieval-augmented generation.
    pub documents: Option<&'a Json>,
    /// End with the opening of the assistant's turn. The default.
    pub add_generation_prompt: bool,
    /// End where the last message's content ends.
    pub continue_final_message: bool,
    /// More variables, such as `enable_thinking`.
    pub kwargs: Option<&'a Map<String, Json>>,
}

impl Default for ChatOptions<'_> {
    fn default() -> Self {
        Self { tools: &[], documents: None, add_generation_prompt: true, continue_final_message: false, kwargs: None }
    }
}

/// What a template does with messages and tools, found by rendering small chats.
#[derive(Clone, Debug)]
pub struct TemplateTraits {
    /// The template's text.
    pub source: String,
    /// `tools` changes the prompt.
    pub renders_tools: bool,
    /// The tool calls of earlier turns appear in the prompt.
    pub renders_calls: bool,
    /// A user's text appears in the prompt, in some form of content. If not, the template cannot serve chats.
    pub renders_text: bool,
    calls: CallShape,
    fit: Fit,
    efforts: Efforts,
    schemas: SchemaRendering,
}

impl TemplateTraits {
    /// The template's reasoning effort that is nearest to `asked`. `None` if the template has no fixed levels, or if `asked` is
    /// not a standard level.
    pub fn nearest_effort(&self, asked: &str) -> Option<&'static str> {
        self.efforts.nearest(asked)
    }

    /// What the template prints of a tool's schema.
    pub fn schema_rendering(&self) -> &SchemaRendering {
        &self.schemas
    }
}

/// How a template wants an assistant's message with tool calls. The default is what vLLM gives.
#[derive(Clone, Copy, Debug, Default)]
struct CallShape {
    /// Arguments as JSON text (DeepSeek-V3 concatenates them), not as an object.
    text_arguments: bool,
    /// `None` in place of empty content (DeepSeek-R1 shows calls only then).
    null_content: bool,
}

/// A model's templates: the default one and, by transformers' rule, the one named `tool_use` for requests with tools.
pub(crate) struct ChatTemplates {
    default: Result<ChatTemplate, String>,
    tool_use: Option<Result<ChatTemplate, String>>,
    pub(crate) tokens: SpecialTokens,
}

impl ChatTemplates {
    /// `default` is the source, or why there is none.
    pub(crate) fn compile(default: Result<&str, &str>, tool_use: Option<&str>, tokens: &SpecialTokens) -> Self {
        let compile = |source: &str| ChatTemplate::compile(source, tokens.clone());
        let found = default.map_err(str::to_owned).and_then(template_file::templates_in);
        let tool_use = tool_use.or_else(|| found.as_ref().ok()?.1.as_deref()).map(compile);
        Self { default: found.and_then(|(source, _)| compile(&source)), tool_use, tokens: tokens.clone() }
    }

    /// The texts of those that compile.
    pub(crate) fn sources(&self) -> Vec<&str> {
        self.tool_use.iter().chain([&self.default]).flatten().map(|template| template.source.as_str()).collect()
    }

    pub(crate) fn get(&self, with_tools: bool) -> Result<&ChatTemplate, &str> {
        self.tool_use.as_ref().filter(|_| with_tools).unwrap_or(&self.default).as_ref().map_err(String::as_str)
    }
}

/// A compiled template with the special tokens it may name.
pub(crate) struct ChatTemplate {
    environment: Environment<'static>,
    source: String,
    tokens: SpecialTokens,
    traits: OnceLock<TemplateTraits>,
}

impl ChatTemplate {
    /// Compiles `source`, or says why it cannot be.
    fn compile(source: &str, tokens: SpecialTokens) -> Result<Self, String> {
        let mut environment = Environment::new();
        environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build().map_err(|e| describe(&e))?);
        environment.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
        template_python::install(&mut environment);
        environment.add_function("strftime_now", |format: &str| strftime::now(format));
        environment.add_function("raise_exception", |message: &str| -> Result<Value, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, message.to_owned()))
        });
        // Jinja's lexer turns every line end into a line feed.
        let source = without_generation_tags(&source.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"));
        environment.add_template_owned(NAME, source.clone()).map_err(|e| describe(&e))?;
        Ok(Self { environment, source, tokens, traits: OnceLock::new() })
    }

    pub(crate) fn render(&self, messages: &Json, options: &ChatOptions<'_>) -> Result<String, TextError> {
        let traits = self.traits();
        let long_chat = messages.as_array().filter(|all| all.len() >= LONG_CHAT_MESSAGES && !options.continue_final_message);
        let mut rendered = None;
        if let Some(all) = long_chat {
            rendered = Some(self.run(traits.fit.apply(normalize_with_parts(messages)?), traits.calls, options));
            if let Some(prompt) = rendered.take_if(|prompt| prompt.as_ref().is_ok_and(|prompt| shows_all(prompt, all))) {
                return prompt;
            }
        }

        let mut messages = normalize_with_parts(messages)?;
        if let Some(content) = messages.last_mut().and_then(last_text).filter(|_| options.continue_final_message) {
            content.push_str(CONTINUE_TAG);
        }
        let fit = self.fit(&messages, options)?;
        let prompt =
            rendered.filter(|_| fit == traits.fit).unwrap_or_else(|| self.run(fit.apply(messages), traits.calls, options))?;
        if options.continue_final_message { cut_at_tag(prompt) } else { Ok(prompt) }
    }

    pub(crate) fn render_verbatim(&self, messages: Vec<Json>, options: &ChatOptions<'_>) -> Result<String, TextError> {
        self.run(messages, CallShape::default(), options)
    }

    pub(crate) fn traits(&self) -> &TemplateTraits {
        self.traits.get_or_init(|| self.probe())
    }

    /// The changes that bring all of these messages into the prompt.
    fn fit(&self, messages: &[Json], options: &ChatOptions<'_>) -> Result<Fit, TextError> {
        let traits = self.traits();
        let one_tool = ChatOptions { tools: &options.tools[..options.tools.len().min(1)], ..*options };
        match traits.fit.for_chat(messages, &|chat| self.run(chat, traits.calls, &one_tool).ok()) {
            Err(Misfit::Dropped(index)) if traits.renders_text => {
                let role = messages[index]["role"].as_str().unwrap_or_default();
                let reason =
                    format!("would be lost: the model's chat template leaves out a message with the role `{role:.40}` there");
                Err(TextError::Messages { field: format!("messages[{index}]"), reason })
            }
            // A refusal comes again with the real text, in the template's words.
            outcome => Ok(outcome.unwrap_or(traits.fit)),
        }
    }

    fn probe(&self) -> TemplateTraits {
        let parameters = json!({"type": "object", "properties": {"a": {"type": "string", "description": "A"}}, "required": ["a"]});
        let tools = [json!({"type": "function", "function": {"name": "offered", "description": "B", "parameters": parameters}})];
        let with_tools = ChatOptions { tools: &tools, ..ChatOptions::default() };
        // A `tool_use` template may fail without tools.
        let render = |chat: Vec<Json>| {
            [ChatOptions::default(), with_tools]
                .iter()
                .find_map(|options| self.run(chat.clone(), CallShape::default(), options).ok())
        };
        let fit = Fit::probe(&render);
        let user = json!({"role": "user", "content": "Hi"});
        let plain = |options: &ChatOptions<'_>| self.run(fit.apply(vec![user.clone()]), CallShape::default(), options).ok();
        let call = json!({"id": "a1b2c3d4e", "type": "function", "function": {"name": "probe_call", "arguments": {"a": "b"}}});
        let history = vec![
            user.clone(),
            json!({"role": "assistant", "content": "", "tool_calls": [call]}),
            json!({"role": "tool", "content": "1", "tool_call_id": "a1b2c3d4e"}),
        ];
        let shapes = [(false, false), (false, true), (true, false), (true, true)];
        let working = shapes.into_iter().filter_map(|(text_arguments, null_content)| {
            let shape = CallShape { text_arguments, null_content };
            Some((shape, self.run(fit.apply(history.clone()), shape, &with_tools).ok()?.contains("probe_call")))
        });
        let (calls, renders_calls) = working.min_by_key(|&(_, shown)| !shown).unwrap_or_default();
        let source = self.source.clone();
        let renders_tools = plain(&with_tools) != plain(&ChatOptions::default());
        let efforts = Efforts::probe(|effort| {
            let kwargs = json!({"reasoning_effort": effort, "enable_thinking": true});
            let with_effort = |options| plain(&ChatOptions { kwargs: kwargs.as_object(), ..options });
            with_effort(ChatOptions::default()).or_else(|| with_effort(with_tools))
        });
        let schemas = SchemaRendering::probe(|tools| plain(&ChatOptions { tools, ..ChatOptions::default() }));
        let renders_text = !fit.drops_the_question(&render);
        TemplateTraits { source, renders_tools, renders_calls, renders_text, calls, fit, efforts, schemas }
    }

    fn tool_variables(&self, tools: &[Json]) -> Vec<(&'static str, Value)> {
        if tools.is_empty() {
            return Vec::new();
        }
        if !self.source.contains(template_kimi::DECLARATIONS) {
            return vec![("tools", value_of(&tools.into()))];
        }
        let tools = template_kimi::sorted(tools);
        let declarations = template_kimi::declarations(&tools).map(|text| (template_kimi::DECLARATIONS, text.into()));
        [("tools", value_of(&tools))].into_iter().chain(declarations).collect()
    }

    fn run(&self, mut messages: Vec<Json>, shape: CallShape, options: &ChatOptions<'_>) -> Result<String, TextError> {
        messages.iter_mut().for_each(|message| shape.apply(message));
        let fuel = (messages.len() as u64 * MESSAGE_FUEL).clamp(CHAT_FUEL, LONG_CHAT_FUEL_MAX);
        let copied_bytes = messages.len() as u64 * messages.iter().map(string_bytes).sum::<u64>();
        let fuel = fuel + (copied_bytes / COPIED_BYTES_PER_FUEL).min(COPY_FUEL_MAX);
        // A copy shares the compiled template and the filters.
        let mut environment = self.environment.clone();
        environment.set_fuel(Some(fuel));
        let none = Value::from(());
        let mut values = BTreeMap::from([("tools", none.clone()), ("documents", none)]);
        values.extend(self.tokens.iter().map(|(name, token)| (name.as_str(), Value::from(token))));
        values.extend(options.kwargs.into_iter().flatten().map(|(name, value)| (name.as_str(), value_of(value))));
        values.extend(options.documents.map(|documents| ("documents", value_of(documents))));
        values.extend(self.tool_variables(options.tools));
        values.insert("messages", value_of(&messages.into()));
        values.insert("add_generation_prompt", options.add_generation_prompt.into());
        let failed = |e: &Error| TextError::Template { reason: describe(e) };
        let template = environment.get_template(NAME).map_err(|e| failed(&e))?;
        let mut out = Bounded(Vec::new());
        template.render_captured_to(Value::from_pairs(values), &mut out).map_err(|e| failed(&e))?;
        String::from_utf8(out.0).map_err(|e| TextError::Template { reason: e.to_string() })
    }
}

fn string_bytes(value: &Json) -> u64 {
    match value {
        Json::String(text) => text.len() as u64,
        Json::Array(items) => items.iter().map(string_bytes).sum(),
        Json::Object(fields) => fields.values().map(string_bytes).sum(),
        _ => 0,
    }
}

impl CallShape {
    fn apply(self, message: &mut Json) {
        let Some(Json::Array(calls)) = message.get_mut("tool_calls") else { return };
        for call in calls {
            if !self.text_arguments {
                call["function"]["arguments"] = call_arguments(call).into();
            } else if let arguments @ Json::Object(_) = &mut call["function"]["arguments"] {
                *arguments = python_json(arguments).into();
            }
        }
        if self.null_content && message["content"] == "" {
            message["content"] = Json::Null;
        }
    }
}

/// A template that trims content has taken the tag's last space, and would have trimmed the content's end too.
fn cut_at_tag(mut prompt: String) -> Result<String, TextError> {
    let reason = || "continue_final_message is set, but the template leaves out the final message".into();
    let at = prompt.rfind(CONTINUE_TAG.trim_end()).ok_or_else(|| TextError::Template { reason: reason() })?;
    prompt.truncate(if prompt[at..].starts_with(CONTINUE_TAG) { at } else { prompt[..at].trim_end().len() });
    Ok(prompt)
}

/// `{% generation %}` marks the assistant's text for training and writes nothing; the engine here does not know it.
fn without_generation_tags(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(start) = rest.find("{%") {
        let (before, tag) = rest.split_at(start);
        let end = tag.find("%}").map_or(tag.len(), |at| at + 2);
        let (tag, after) = tag.split_at(end);
        out.push_str(before);
        match tag.trim_matches(|c: char| "{%}-+".contains(c) || c.is_whitespace()) {
            "generation" => out.push_str(&tag.replace("generation", "if true")),
            "endgeneration" => out.push_str(&tag.replace("endgeneration", "endif")),
            _ => out.push_str(tag),
        }
        rest = after;
    }
    out + rest
}

/// The message with its line; a message of `raise_exception` comes through whole.
fn describe(error: &Error) -> String {
    let what = match (error.kind(), error.detail()) {
        (ErrorKind::OutOfFuel, _) => "takes too many steps".into(),
        (kind, Some(detail)) => format!("{kind}: {detail}"),
        (kind, None) => kind.to_string(),
    };
    error.line().map_or(what.clone(), |line| format!("{what} (line {line})"))
}

/// Takes up to [`CHAT_TEXT_BYTES_MAX`] bytes and then fails.
struct Bounded(Vec<u8>);

impl io::Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > CHAT_TEXT_BYTES_MAX {
            return Err(io::Error::other(format!("the prompt is longer than {CHAT_TEXT_BYTES_MAX} bytes")));
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(source: &str, messages: &Json) -> Result<String, TextError> {
        compile(source).expect("compiles").render(messages, &ChatOptions::default())
    }

    fn compile(source: &str) -> Result<ChatTemplate, String> {
        ChatTemplate::compile(source, [("bos_token".into(), "<s>".into())].into())
    }

    fn hello() -> Json {
        json!([{"role": "user", "content": "<hi> & 'you'"}])
    }

    #[test]
    fn a_template_that_appends_to_one_string_renders_a_long_chat() {
        let source = "{% set ns = namespace(out='') %}{% for m in messages %}\
            {% set ns.out = ns.out + '<' + m.role + '\n' + m.content + '>' + '\n' %}{% endfor %}{{ ns.out }}";
        for (count, bytes) in [(201, 3500), (1000, 700)] {
            let chat = vec![json!({"role": "user", "content": "x".repeat(bytes)}); count];
            assert_eq!(render(source, &chat.into()).unwrap().len(), count * (bytes + "<user\n>\n".len()));
        }
    }

    #[test]
    fn python_habits() {
        let source = "{% for m in messages %}\n  {% set t = m.content.strip() %}\n[{{ m['role'].upper() }}] {{ t }}\n{% endfor %}\n\
                      {{ bos_token }}{{ eos_token is defined }}{{ none }}{{ add_generation_prompt }}{{ 'a' + 'b' }}";
        assert_eq!(render(source, &hello()).unwrap(), "[USER] <hi> & 'you'\n<s>FalseNoneTrueab");
        assert_eq!(render("{{ messages[0] | tojson }}", &hello()).unwrap(), r#"{"role": "user", "content": "<hi> & 'you'"}"#);
        assert_eq!(render("{{ [1, {}] | tojson(indent=1) }}", &hello()).unwrap(), "[\n 1,\n {}\n]");
        assert_eq!(render("{%- generation -%} x {%- endgeneration %}", &hello()).unwrap(), "x");
        assert_eq!(render("{{ strftime_now('%%') }}", &hello()).unwrap(), "%");
    }

    #[test]
    fn messages_are_checked_and_parts_joined() {
        let field = |messages: Json| match render("x", &messages) {
            Err(TextError::Messages { field, .. }) => field,
            other => panic!("{other:?}"),
        };
        assert_eq!(field(json!("hi")), "messages");
        assert_eq!(field(json!([])), "messages");
        assert_eq!(field(json!([{"role": "user", "content": "a"}, {"content": "b"}])), "messages[1].role");
        assert_eq!(field(json!([{"role": "user", "content": 7}])), "messages[0].content");
        for role in ["user", "system", "developer", "tool"] {
            assert_eq!(field(json!([{"role": role, "text": "hi"}])), "messages[0].content");
            assert_eq!(field(json!([{"role": role, "content": null}])), "messages[0].content");
        }
        let image = json!([{"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "image_url"}]}]);
        assert_eq!(field(image), "messages[0].content[1]");
        let parts = json!([{"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}]);
        assert_eq!(render("{{ messages[0].content }}", &parts).unwrap(), "a\nb");
    }

    #[test]
    fn what_clients_write_and_templates_do_not_know_is_changed() {
        let messages = json!([
            {"role": "developer", "content": "a"},
            {"role": "assistant", "content": null, "tool_calls": [], "function_call": null, "name": "b"},
            {"role": "assistant"},
            {"role": "assistant", "content": [{"type": "refusal", "refusal": "No."}]},
            {"role": "assistant", "content": null, "function_call": {"name": "f", "arguments": "{\"a\":1}"}},
            {"role": "function", "name": "f", "content": "2"},
        ]);
        let call = r#"{"id": "call_4", "type": "function", "function": {"name": "f", "arguments": {"a": 1}}}"#;
        let want = [
            r#"{"role": "system", "content": "a"}"#,
            r#"{"role": "assistant", "content": "", "name": "b"}"#,
            r#"{"role": "assistant", "content": ""}"#,
            r#"{"role": "assistant", "content": "No."}"#,
            &format!(r#"{{"role": "assistant", "content": "", "tool_calls": [{call}]}}"#),
            r#"{"role": "tool", "name": "f", "content": "2", "tool_call_id": "call_4"}"#,
        ];
        assert_eq!(render("{{ messages | tojson }}", &messages).unwrap(), format!("[{}]", want.join(", ")));
    }

    /// The right values are those of Jinja 3.1 as transformers sets it up.
    #[test]
    fn values_print_and_test_as_in_python() {
        let messages = json!([{"role": "user", "content": "", "x": {"z": [1e-5, 2.0, null, true], "items": "é'\n", "e": {}}}]);
        let repr = r#"{'z': [1e-05, 2.0, None, True], 'items': "é'\n", 'e': {}}"#;
        for (source, want) in [
            ("{{ x }}", repr),
            ("{{ '' ~ x }}", repr),
            ("{{ x | string }}", repr),
            ("{{ x | tojson }}", r#"{"z": [1e-05, 2.0, null, true], "items": "é'\n", "e": {}}"#),
            (
                "{{ x | tojson(true, separators=(',', ':'), sort_keys=true) }}",
                r#"{"e":{},"items":"\u00e9'\n","z":[1e-05,2.0,null,true]}"#,
            ),
            ("{% for k, v in x.items() %}{{ k }}{% endfor %}", "zitemse"),
            ("{{ tools is iterable }} {{ x is sequence }} {{ 'a' is sequence }} {{ nothing | length }}", "False True True 0"),
            ("{{ 'a.b.c'.rsplit('.', 1) }} {{ 'ab'.removeprefix('a') }}", "['a.b', 'c'] b"),
            (
                "{{ '' ~ x.z[0] }} {{ x.z[:2] | join(',') }} {{ x.z[0] is number }} {{ x.z[0] is float }}",
                "1e-05 1e-05,2.0 True True",
            ),
            ("{{ '{\n' | indent(4, first=true) }}|{{ 'a\n\nb\n' | indent(2) }}|", "    {\n|a\n\n  b\n|"),
            ("{{ 'a\n\nb' | indent('>', blank=true) }}|{{ '' | indent(1, true) }}|{{ 'a\nb' | indent }}", "a\n>\n>b| |a\n    b"),
            ("{{ [][::-1] }} {{ messages[1:][::-1] }} '{{ ''[::-1] }}'{% for m in [][::-2] %}x{% endfor %}", "[] [] ''"),
            ("{{ [1, 2, 3][:0:-1] }} {{ [1, 2, 3][0:2:-1] }} {{ [1, 2, 3][-9::-1] }} {{ 'abc'[9:-9:-2] }}", "[3, 2] [] [] ca"),
            ("a\r\n{% if true %}\r\nb{% endif %}\r\n", "a\nb"),
        ] {
            assert_eq!(render(&format!("{{% set x = messages[0].x %}}{source}"), &messages).unwrap(), want, "{source}");
        }
    }

    #[test]
    fn calls_reach_a_template_in_the_shape_that_it_takes() {
        let chat = |arguments: Json| json!([{"role": "assistant", "content": null, "tool_calls": [{"function": {"name": "f", "arguments": arguments}}]}]);
        let each = |test: &str, body: &str| {
            format!("{{% for m in messages if {test} %}}{{% for c in m.tool_calls %}}{{{{ {body} }}}}{{% endfor %}}{{% endfor %}}")
        };
        let (object, text) = ("c.function.name + c.function.arguments | tojson", "c.function.name + c.function.arguments");
        assert_eq!(render(&each("true", object), &chat(json!(r#"{"a":1}"#))).unwrap(), r#"f{"a": 1}"#);
        assert_eq!(render(&each("true", object), &chat(json!(r#"{"a":"#))).unwrap(), "f{}");
        assert_eq!(render(&each("true", text), &chat(json!(r#"{"a":1}"#))).unwrap(), r#"f{"a":1}"#);
        assert_eq!(render(&each("m.content is none", text), &chat(json!({"a": 1}))).unwrap(), r#"f{"a": 1}"#);
    }

    #[test]
    fn options_reach_the_template() {
        let kwargs = json!({"enable_thinking": false, "messages": 1});
        let options = ChatOptions { continue_final_message: true, kwargs: kwargs.as_object(), ..ChatOptions::default() };
        let render = |source: &str| compile(source).unwrap().render(&json!([{"role": "assistant", "content": "It is "}]), &options);
        assert_eq!(render("{{ enable_thinking }} {{ messages[0].content }}<end>").unwrap(), "False It is ");
        assert_eq!(render("{{ messages[0].content | trim }}<end>").unwrap(), "It is");
        assert!(render("nothing").is_err());
    }

    mod slow {
        use super::*;

        #[test]
        fn a_template_may_scan_a_long_session_for_each_message() {
            let source =
                "{% for m in messages %}{% for n in messages if n.role == 'tool' %}{% endfor %}{{ m.content }}{% endfor %}";
            let session = json!(vec![json!({"role": "user", "content": "a"}); 1000]);
            assert_eq!(render(source, &session).unwrap().len(), 1000);
        }

        #[test]
        fn failures_are_typed() {
            let reason = |source: &str| match render(source, &hello()) {
                Err(TextError::Template { reason }) => reason,
                other => panic!("{other:?}"),
            };
            assert!(reason("{{ raise_exception('roles must alternate') }}").contains("roles must alternate"));
            let endless = "{% for a in range(9999) %}{% for b in range(9999) %}{% set c = a %}{% endfor %}{% endfor %}";
            assert!(reason(endless).contains("steps"));
            assert!(reason("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}").contains("line"));
            assert!(reason("{% for i in range(9999) %}{{ 'x' * 99999 }}{% endfor %}").len() > 3);
            assert!(reason("{{ messages[0].content + 1 }}").contains("line 1"));
            assert!(compile("{% for %}").is_err());
            assert!(compile(&"{% if a %}".repeat(100_000)).is_err());
        }
    }
}
