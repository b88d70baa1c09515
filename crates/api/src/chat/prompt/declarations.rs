//! Makes a prompt name every property that a call may have, where the template would leave some out.
//!
//! Only a tool that would lose a name is changed, and neither the messages nor later tools affect how, so prompts keep their cached
//! prefixes. Its references are inlined, and gpt-oss gets it as its reference renderer writes it. What is still missing then
//! goes into the tool's description as JSON.

use std::borrow::Cow;
use std::collections::BTreeSet;

use millrace_checkpoint::{ChatOptions, SchemaRendering, TextCodec, TextError, python_json};
use serde_json::{Value, json};

use super::inline::inline;
use super::losses::{self, Part};
use super::{completed, typescript};
use crate::chat::schema::references::localised;

/// The description of a tool whose declaration is replaced in the prompt. Unicode keeps this character out of interchanged text.
const PLACEHOLDER: &str = "\u{fdd3}";
/// Bytes of a request's schemas that are inlined; later ones are only described. Inlining can multiply a schema's size by six, and
/// this keeps the work for a request within a few times that of the largest list of plain tools.
const INLINED_BYTES_MAX: usize = 128 << 10;

/// What has become of a tool's schema.
#[derive(Clone, Copy)]
enum Form {
    Inlined,
    /// Some targets of its references are missing.
    PartlyInlined,
    AsGiven,
}

/// The tools of one request, and how its template renders them.
pub(super) struct Declarations<'a> {
    pub tools: &'a [Value],
    pub text: &'a TextCodec,
    pub is_harmony: bool,
    /// Gives the request's prompt with these tools.
    pub render: &'a dyn Fn(&[Value]) -> Result<String, TextError>,
}

impl Declarations<'_> {
    pub fn prompt(&self) -> Result<String, TextError> {
        let SchemaRendering::Partial { skipped_names } = self.text.template_traits(true)?.schema_rendering() else {
            return (self.render)(self.tools);
        };
        let tools: Vec<Cow<'_, Value>> = self.tools.iter().map(with_local_references).collect();
        let losses = losses::find(&tools, skipped_names, |tools| self.render_alone(tools));
        let lossy: Vec<usize> = (0..self.tools.len()).filter(|index| !losses[*index].is_empty()).collect();

        // A template that fails on the changed tools, for example by its budget of steps, may still take the client's.
        if !lossy.is_empty()
            && let Some(prompt) = self.in_typescript(&lossy).or_else(|| self.inlined(&lossy, skipped_names))
        {
            return Ok(prompt);
        }

        // gpt-oss's template fails on some valid schemas, such as listed numbers with a default.
        let all: Vec<usize> = (0..self.tools.len()).collect();
        (self.render)(self.tools).or_else(|error| self.in_typescript(&all).ok_or(error))
    }

    /// The prompt of a short chat with these tools, so that the result does not depend on the request's messages.
    fn render_alone(&self, tools: &[Value]) -> Option<String> {
        let tools = completed(tools);
        let options = ChatOptions { tools: &tools, ..ChatOptions::default() };
        self.text.render_chat_with(&json!([{"role": "user", "content": "Hi"}]), &options).ok()
    }

    /// The prompt in which the template has written the `chosen` tools with their references inlined.
    fn inlined(&self, chosen: &[usize], skipped_names: &[&str]) -> Option<String> {
        let rewritten = self.rewrite(chosen, skipped_names, |tools| self.render_alone(tools));
        let mut tools = self.tools.to_vec();
        for (index, tool) in chosen.iter().zip(rewritten) {
            tools[*index] = tool;
        }
        (self.render)(&tools).ok()
    }

    /// The prompt in which `typescript.rs` has written the `chosen` tools. `None` unless the template declares tools as gpt-oss's does.
    fn in_typescript(&self, chosen: &[usize]) -> Option<String> {
        if !self.is_harmony {
            return None;
        }
        let mut tools = self.tools.to_vec();
        for index in chosen {
            tools[*index]["function"] = json!({"name": tools[*index]["function"]["name"], "description": PLACEHOLDER});
        }
        let with_placeholders = (self.render)(&tools).ok()?;

        let declare = |tool: &Value| typescript::declaration(&tool["function"]);
        let mut prompt = String::new();
        let mut rest = with_placeholders.as_str();
        for tool in self.rewrite(chosen, &[], |tools| Some(tools.iter().map(declare).collect())) {
            let placeholder = format!("// {PLACEHOLDER}\ntype {} = () => any;", tool["function"]["name"].as_str()?);
            let (before, after) = rest.split_once(&placeholder)?;
            prompt.extend([before, &declare(&tool)]);
            rest = after;
        }
        Some(prompt + rest)
    }

    /// The `chosen` tools in a form of which `render` shows every name.
    fn rewrite(&self, chosen: &[usize], skipped_names: &[&str], render: impl Fn(&[Value]) -> Option<String>) -> Vec<Value> {
        let mut tools = Vec::new();
        let mut forms = Vec::new();
        let mut bytes = 0;
        for index in chosen {
            let mut tool = with_local_references(&self.tools[*index]).into_owned();
            let parameters = &mut tool["function"]["parameters"];
            bytes += parameters.to_string().len();
            if bytes <= INLINED_BYTES_MAX {
                let inlined = inline(parameters);
                *parameters = inlined.schema;
                forms.push(if inlined.is_whole { Form::Inlined } else { Form::PartlyInlined });
            } else {
                forms.push(Form::AsGiven);
            }
            tools.push(tool);
        }

        let losses = losses::find(&tools, skipped_names, render);
        for (at, tool) in tools.iter_mut().enumerate() {
            let notes = match forms[at] {
                Form::Inlined => notes_on(&losses[at], &tool["function"]["parameters"]),
                Form::AsGiven if losses[at].is_empty() => Vec::new(),
                Form::AsGiven | Form::PartlyInlined => vec![note_on_all(&self.tools[chosen[at]]["function"]["parameters"])],
            };
            add_to_description(&mut tool["function"], notes);
        }
        tools
    }
}

/// The tool with each reference as a pointer from its schema's root.
fn with_local_references(tool: &Value) -> Cow<'_, Value> {
    let Ok(Cow::Owned(parameters)) = localised(&tool["function"]["parameters"]) else { return Cow::Borrowed(tool) };
    let mut tool = tool.clone();
    tool["function"]["parameters"] = parameters;
    Cow::Owned(tool)
}

/// Lines that give these parts of `parameters` as JSON.
fn notes_on(parts: &BTreeSet<Part>, parameters: &Value) -> Vec<String> {
    if parts.contains(&Part::Root) {
        return vec![note_on_all(parameters)];
    }
    let arguments = parameters["properties"].as_object().into_iter().flatten().enumerate();
    let lossy = arguments.filter(|(index, _)| parts.contains(&Part::Argument(*index)));
    lossy.map(|(_, (name, schema))| format!("JSON schema of `{name}`: {}", python_json(schema))).collect()
}

fn note_on_all(parameters: &Value) -> String {
    format!("JSON schema of the arguments: {}", python_json(parameters))
}

fn add_to_description(function: &mut Value, mut lines: Vec<String>) {
    if lines.is_empty() {
        return;
    }
    if let Some(description) = function["description"].as_str().filter(|description| !description.is_empty()) {
        lines.insert(0, description.to_owned());
    }
    function["description"] = lines.join("\n").into();
}
