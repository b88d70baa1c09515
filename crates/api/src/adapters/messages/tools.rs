//! The tools of a Messages request: those declared, and those that its messages load, add and remove.
//!
//! The prompt lists only the tools that are not deferred. Every change is text at its place in the history, so it keeps the cached prefix.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::{client_tools, with_cache_control};
use crate::adapters::chat::{check_callers, tool_announcement};
use crate::chat::{BARRED, UNLISTED};
use crate::error::ApiError;
use crate::fields::Fields;

pub(super) struct Toolbox {
    tools: Vec<Entry>,
    /// The latest entry of each name.
    places: HashMap<String, usize>,
}

struct Entry {
    /// In chat form.
    tool: Value,
    listed: bool,
    /// The model has been shown its definition.
    known: bool,
    removed: bool,
}

impl Toolbox {
    pub(super) fn read(fields: Fields) -> Result<Self, ApiError> {
        let is_search = |tool: &Value| tool["type"].as_str().is_some_and(|kind| kind.starts_with("tool_search_tool_"));
        // Nobody would run the server's search, so the model gets the tools that it could have found.
        let searched = fields.list("tools")?.iter().any(is_search);
        let mut toolbox = Self { tools: Vec::new(), places: HashMap::new() };
        for tool in fields.list("tools")?.iter().filter(|tool| !is_search(tool)) {
            let tool = Fields::within("tools", tool)?;
            let listed = !tool.flag("defer_loading")? || searched;
            let function = function(tool)?;
            check_callers(fields.get("tool_choice"), tool)?;
            let name = tool.required("name", Fields::string)?;
            if toolbox.places.insert(name.into(), toolbox.tools.len()).is_some() {
                return Err(tool.invalid("name", format!("`{name:.128}` is there twice")));
            }
            toolbox.tools.push(Entry { tool: function, listed, known: listed, removed: false });
        }
        Ok(toolbox)
    }

    /// The text of a `tool_reference`, `tool_addition` or `tool_removal` block, which takes effect.
    pub(super) fn change(&mut self, block: Fields) -> Result<String, ApiError> {
        let kind = block.required("type", Fields::string)?;
        if kind == "tool_reference" {
            return Ok(self.find(block, "tool_name")?.load());
        }
        let tool = block.required("tool", Fields::object)?;
        match (kind, tool.required("type", Fields::string)?) {
            ("tool_addition", "tool_reference") => Ok(self.find(tool, "name")?.load()),
            ("tool_addition", "tool_definition") => self.define(tool.required("definition", Fields::object)?),
            (_, "tool_reference") => {
                let entry = self.find(tool, "name")?;
                entry.removed = true;
                Ok(format!("The tool {} is no longer available. Do not call it.", entry.tool["function"]["name"]))
            }
            (_, other) => Err(tool.unsupported("type", format!("{other:.40}"))),
        }
    }

    /// The tools that the model knows of. A deferred tool that `tool_choice` names is listed.
    pub(super) fn into_tools(mut self, chosen: Option<&str>) -> Vec<Value> {
        if let Some(entry) = chosen.and_then(|name| self.tools.get_mut(*self.places.get(name)?)).filter(|entry| !entry.known) {
            (entry.listed, entry.known) = (true, true);
        }
        let flagged = |Entry { mut tool, listed, removed, .. }: Entry| {
            [(UNLISTED, !listed), (BARRED, removed)]
                .into_iter()
                .filter(|(_, on)| *on)
                .for_each(|(flag, _)| tool[flag] = true.into());
            tool
        };
        self.tools.into_iter().filter(|entry| entry.known).map(flagged).collect()
    }

    fn find(&mut self, block: Fields, field: &'static str) -> Result<&mut Entry, ApiError> {
        let name = block.required(field, Fields::string)?;
        let place =
            self.places.get(name).ok_or_else(|| block.invalid(field, format!("refers to `{name:.128}`, which is not in tools")))?;
        Ok(&mut self.tools[*place])
    }

    /// A definition replaces an earlier one of its name.
    fn define(&mut self, definition: Fields) -> Result<String, ApiError> {
        check_callers(None, definition)?;
        let (tool, name) = (function(definition)?, definition.required("name", Fields::string)?);
        let place = *self.places.entry(name.into()).or_insert(self.tools.len());
        match self.tools.get_mut(place) {
            Some(entry) if entry.tool["function"] == tool["function"] => {}
            Some(entry) => (entry.tool, entry.known) = (tool, false),
            None => self.tools.push(Entry { tool, listed: false, known: false, removed: false }),
        }
        Ok(self.tools[place].load())
    }
}

impl Entry {
    /// Only the first reference carries the definition, so that references cannot multiply a request's size.
    fn load(&mut self) -> String {
        self.removed = false;
        if std::mem::replace(&mut self.known, true) {
            return format!("The tool {} is available.", self.tool["function"]["name"]);
        }
        tool_announcement(&self.tool)
    }
}

fn function(tool: Fields) -> Result<Value, ApiError> {
    let kind = tool.string("type")?.filter(|kind| *kind != "custom");
    let known = kind
        .map(|kind| client_tools::definition(kind).ok_or_else(|| tool.unsupported("type", format!("{kind:.40}"))))
        .transpose()?;
    let mut function = json!({"name": tool.required("name", Fields::string)?});
    if let Some((description, parameters)) = known {
        (function["description"], function["parameters"]) = (description.into(), parameters);
    }
    for (from, to) in [("description", "description"), ("input_schema", "parameters"), ("strict", "strict")] {
        tool.get(from).into_iter().for_each(|value| function[to] = value.clone());
    }
    // Templates have no field for examples.
    let examples = tool.list("input_examples")?;
    if !examples.is_empty() {
        let mut lines: Vec<String> = function["description"].as_str().map(str::to_owned).into_iter().collect();
        lines.extend(examples.iter().map(|example| format!("Example input: {example}")));
        function["description"] = lines.join("\n").into();
    }
    Ok(with_cache_control(json!({"type": "function", "function": function}), tool))
}
