//! The tools of a Responses request as the functions that models are trained on, and the way back from a call to its tool.
//!
//! A tool in a namespace is called `NAMESPACE__NAME`, as in vLLM. A custom tool takes its text as the one argument `input`.

use std::collections::HashMap;

use millrace_checkpoint::python_json;
use serde_json::{Value, json};

use crate::adapters::chat::{joined_name, tool_announcement};
use crate::chat::{UNLISTED, is_name};
use crate::error::ApiError;
use crate::fields::Fields;

/// The function that stands for a client's search for deferred tools.
pub(super) const SEARCH: &str = "tool_search";

/// How the types of tools begin that OpenAI runs itself, or that only its models know. Some have a date or `_preview` after that.
const HOSTED: [&str; 13] = [
    "web_search",
    "file_search",
    "code_interpreter",
    "image_generation",
    "mcp",
    "computer",
    "tool_search",
    "shell",
    "local_shell",
    "apply_patch",
    "programmatic_tool_calling",
    "clock",
    "video",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ToolKind {
    #[default]
    Function,
    Custom,
    Search,
}

/// A tool as the client knows it.
#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    pub kind: ToolKind,
    pub name: String,
    pub namespace: Option<String>,
}

/// The tools by the names that the model calls.
#[derive(Default)]
pub(super) struct Targets(HashMap<String, Target>);

#[derive(Default)]
pub(super) struct Toolbox {
    /// In chat form.
    pub functions: Vec<Value>,
    pub targets: Targets,
}

impl Targets {
    /// Models sometimes leave out the namespace, which is no loss if only one has the name.
    pub(super) fn of(&self, called: &str) -> Target {
        let mut alike = self.0.values().filter(|target| target.name == called);
        let found = self.0.get(called).or_else(|| alike.next().filter(|_| alike.next().is_none()));
        found.cloned().unwrap_or_else(|| Target { name: called.into(), ..Target::default() })
    }
}

impl Toolbox {
    /// Hosted tools are left out. Without any other tool the request is refused, because its answer would ignore what it asks for.
    pub(super) fn read(fields: Fields) -> Result<Self, ApiError> {
        let mut toolbox = Self::default();
        // Without a search that the client runs, nothing could load a deferred tool later.
        let defers = fields.list("tools")?.iter().any(is_client_search);
        for tool in fields.list("tools")? {
            for (function, target) in convert(Fields::within("tools", tool)?, defers)? {
                toolbox.push(function, target);
            }
        }
        match fields.list("tools")?.iter().find(|tool| is_hosted(tool)).filter(|_| toolbox.functions.is_empty()) {
            Some(tool) => {
                let kind = tool["type"].as_str().unwrap_or_default();
                Err(Fields::within("tools", tool)?
                    .unsupported("type", format!("{kind:.40} (a hosted tool) without any function tool")))
            }
            None => Ok(toolbox),
        }
    }

    /// Adds the `tools` of an input item, and gives the text that shows them to the model at that place.
    pub(super) fn add(&mut self, item: Fields) -> Result<String, ApiError> {
        let mut texts = Vec::new();
        for tool in item.list("tools")? {
            for (mut function, target) in convert(Fields::within("input", tool)?, false)? {
                texts.push(tool_announcement(&function));
                if !self.targets.0.contains_key(called_name(&function)) {
                    function[UNLISTED] = true.into();
                    self.push(function, target);
                }
            }
        }
        Ok(if texts.is_empty() { "There are no further tools.".into() } else { texts.join("\n") })
    }

    fn push(&mut self, function: Value, target: Target) {
        self.targets.0.insert(called_name(&function).into(), target);
        self.functions.push(function);
    }
}

pub(in crate::adapters) fn is_hosted(tool: &Value) -> bool {
    !is_client_search(tool) && tool["type"].as_str().is_some_and(|kind| HOSTED.iter().any(|hosted| kind.starts_with(hosted)))
}

fn is_client_search(tool: &Value) -> bool {
    tool["type"] == SEARCH && tool["execution"] == "client"
}

/// The text of a custom tool's call. Arguments that are not one string are passed on whole, so that none is lost.
pub(super) fn custom_input(arguments: &str) -> String {
    // The second form is that of a call that was cut off inside its text.
    let parsed = serde_json::from_str::<Value>(arguments).or_else(|_| serde_json::from_str(&format!("{arguments}\"}}")));
    let fields = parsed.as_ref().ok().and_then(Value::as_object).filter(|fields| fields.len() <= 1);
    let text = fields.and_then(|fields| fields.values().next().map_or(Some(""), Value::as_str));
    text.unwrap_or(arguments).into()
}

fn called_name(function: &Value) -> &str {
    function["function"]["name"].as_str().unwrap_or_default()
}

/// If it `defers`, the prompt's list leaves out the tools that have `defer_loading`.
fn convert(tool: Fields, defers: bool) -> Result<Vec<(Value, Target)>, ApiError> {
    match tool.required("type", Fields::string)? {
        "namespace" => namespace(tool, defers),
        SEARCH if tool.string("execution")? == Some("client") => Ok(vec![function(tool, ToolKind::Search, None, false)?]),
        kind if HOSTED.iter().any(|hosted| kind.starts_with(hosted)) => Ok(Vec::new()),
        _ => Ok(vec![function(tool, kind(tool)?, None, defers)?]),
    }
}

fn kind(tool: Fields) -> Result<ToolKind, ApiError> {
    match tool.required("type", Fields::string)? {
        "function" => Ok(ToolKind::Function),
        "custom" => Ok(ToolKind::Custom),
        other => Err(tool.unsupported("type", format!("{other:.40}"))),
    }
}

fn namespace(group: Fields, defers: bool) -> Result<Vec<(Value, Target)>, ApiError> {
    let name = group.required("name", Fields::string)?;
    if !is_name(name) {
        return Err(group.invalid("name", "of a namespace must be 1 to 128 letters, digits, `_`, `-`, `.` or `/`"));
    }
    let member = |tool: &Value| {
        let tool = Fields::within("tools", tool)?;
        function(tool, kind(tool)?, Some(name), defers)
    };
    let mut members = group.list("tools")?.iter().map(member).collect::<Result<Vec<_>, _>>()?;
    // Once is enough for the model, and it may be long.
    let first_listed = members.iter_mut().find(|(function, _)| function[UNLISTED] != true);
    if let Some(((first, _), about)) = first_listed.zip(group.string("description")?.filter(|about| !about.is_empty())) {
        describe(&mut first["function"], &format!("About all {name} tools: {about}"));
    }
    Ok(members)
}

fn function(tool: Fields, kind: ToolKind, namespace: Option<&str>, defers: bool) -> Result<(Value, Target), ApiError> {
    let name = if kind == ToolKind::Search { SEARCH } else { tool.required("name", Fields::string)? };
    let mut function = json!({"name": joined_name(namespace, name)});
    tool.string("description")?.into_iter().for_each(|text| function["description"] = text.into());
    if let Some(schema) = tool.get("output_schema") {
        describe(&mut function, &format!("Its result follows this JSON schema: {}", python_json(schema)));
    }
    if tool.flag("async")? {
        describe(&mut function, "Its result may arrive later, and you can go on without it until then.");
    }
    if kind == ToolKind::Custom {
        function["parameters"] = json!({"type": "object", "properties": {"input": input_schema(tool)?}, "required": ["input"]});
    } else {
        for field in ["parameters", "strict"] {
            tool.get(field).into_iter().for_each(|value| function[field] = value.clone());
        }
    }
    let target = Target { kind, name: name.into(), namespace: namespace.map(str::to_owned) };
    let mut entry = json!({"type": "function", "function": function});
    if tool.flag("defer_loading")? && defers {
        entry[UNLISTED] = true.into();
    }
    Ok((entry, target))
}

/// A custom tool's grammar is shown to the model. It cannot be enforced inside a JSON string.
fn input_schema(tool: Fields) -> Result<Value, ApiError> {
    let mut schema = json!({"type": "string", "description": "The tool's input, as plain text."});
    let Some(format) = tool.object("format")? else { return Ok(schema) };
    match format.required("type", Fields::string)? {
        "text" => {}
        "grammar" => {
            let (syntax, definition) = (format.required("syntax", Fields::string)?, format.required("definition", Fields::string)?);
            describe(&mut schema, &format!("It must match this {syntax} grammar:\n{definition}"));
        }
        _ => return Err(format.invalid("type", "of a custom tool's format must be text or grammar")),
    }
    Ok(schema)
}

fn describe(item: &mut Value, more: &str) {
    item["description"] = item["description"].as_str().map_or_else(|| more.into(), |own| format!("{own}\n\n{more}")).into();
}
