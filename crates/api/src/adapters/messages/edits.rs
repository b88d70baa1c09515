//! The edits of `context_management`: which reasoning and which tool results the model no longer sees.

use std::collections::{HashMap, HashSet};

use millrace_checkpoint::vision::{image_mark, split_at_image};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::fields::{Fields, Object, integer};
use crate::images::{Description, describe, described};

const CLEAR_TOOL_USES: &str = "clear_tool_uses_20250919";
pub(in crate::adapters) const COMPACT: &str = "compact_20260112";
/// Anthropic's defaults.
const TRIGGER_TOKENS: usize = 100_000;
const KEPT_TOOL_USES: usize = 3;
/// What the model sees in place of a result.
const CLEARED: &str = "[This result was cleared to save context.]";

#[derive(Default)]
pub(super) struct Edits {
    /// The turns whose reasoning is kept. Without it, the template decides.
    pub(super) kept_turns: Option<usize>,
    pub(super) tool_uses: Option<ClearToolUses>,
}

/// Clears the results of all but the last tool calls, once a history has grown beyond its trigger.
pub(super) struct ClearToolUses {
    trigger: Trigger,
    kept_uses: usize,
    /// The edit is left out if it saves fewer tokens.
    pub(super) cleared_tokens_min: usize,
    excluded_tools: HashSet<String>,
    inputs: Inputs,
}

enum Trigger {
    InputTokens(usize),
    ToolUses(usize),
}

/// The tools whose arguments are cleared with their results.
enum Inputs {
    All,
    Named(HashSet<String>),
}

/// A request without its older tool results.
pub(super) struct Cleared {
    pub(super) body: Object,
    tool_uses: usize,
}

impl Edits {
    pub(super) fn read(fields: Fields) -> Result<Self, ApiError> {
        let mut edits = Self::default();
        let Some(management) = fields.object("context_management")? else { return Ok(edits) };
        let mut seen = HashMap::new();
        for edit in management.list("edits")? {
            let edit = Fields::within("context_management", edit)?;
            let kind = edit.required("type", Fields::string)?;
            if seen.insert(kind, edit.all()).is_some_and(|earlier| earlier != edit.all()) {
                return Err(edit.invalid("type", format!("{kind:.40} is there twice, with different settings")));
            }
            match kind {
                CLEAR_TOOL_USES => edits.tool_uses = Some(ClearToolUses::read(edit)?),
                // The gateway has applied it.
                COMPACT => {}
                _ if kind.starts_with("clear_thinking") => edits.kept_turns = kept_turns(edit)?,
                _ => return Err(edit.unsupported("type", format!("{kind:.40}"))),
            }
        }
        Ok(edits)
    }
}

impl ClearToolUses {
    fn read(edit: Fields) -> Result<Self, ApiError> {
        let trigger = match edit.get("trigger") {
            Some(trigger) if trigger["type"] == "tool_uses" => amount(edit, "trigger", "tool_uses")?.map(Trigger::ToolUses),
            _ => amount(edit, "trigger", "input_tokens")?.map(Trigger::InputTokens),
        };
        let names = |name| Ok::<_, ApiError>(HashSet::from_iter(edit.strings(name)?.unwrap_or_default()));
        let inputs = match edit.get("clear_tool_inputs") {
            Some(Value::Bool(true)) => Inputs::All,
            Some(Value::Bool(false)) => Inputs::Named(HashSet::new()),
            _ => Inputs::Named(names("clear_tool_inputs")?),
        };
        Ok(Self {
            trigger: trigger.unwrap_or(Trigger::InputTokens(TRIGGER_TOKENS)),
            kept_uses: amount(edit, "keep", "tool_uses")?.unwrap_or(KEPT_TOOL_USES),
            cleared_tokens_min: amount(edit, "clear_at_least", "input_tokens")?.unwrap_or(0),
            excluded_tools: names("exclude_tools")?,
            inputs,
        })
    }

    /// `None` if the edit has nothing to do for a request whose whole prompt has `prompt_tokens`.
    pub(super) fn apply(&self, fields: Fields, prompt_tokens: usize) -> Result<Option<Cleared>, ApiError> {
        let blocks = fields.list("messages")?.iter().filter_map(|message| message["content"].as_array()).flatten();
        let uses = blocks.filter(|block| block["type"] == "tool_use").count();
        let is_triggered = match self.trigger {
            Trigger::InputTokens(tokens) => prompt_tokens > tokens,
            Trigger::ToolUses(count) => uses > count,
        };
        if !is_triggered || uses <= self.kept_uses {
            return Ok(None);
        }
        let mut body = fields.all().clone();
        let tool_uses = self.clear(&mut body, uses - self.kept_uses);
        renumber_images(&mut body, &described(fields)?);
        Ok((tool_uses > 0).then_some(Cleared { body, tool_uses }))
    }

    /// Clears the first `older_uses` tool uses that are not excluded, and returns their number.
    fn clear(&self, body: &mut Object, older_uses: usize) -> usize {
        let mut seen_uses = 0;
        let mut cleared_uses = 0;
        let mut cleared_ids = HashSet::new();
        for block in blocks(body) {
            if block["type"] == "tool_result" && block["tool_use_id"].as_str().is_some_and(|id| cleared_ids.contains(id)) {
                clear_result(block);
            }
            if block["type"] != "tool_use" {
                continue;
            }
            seen_uses += 1;
            let id = block["id"].as_str().unwrap_or_default().to_owned();
            let name = block["name"].as_str().unwrap_or_default();
            if seen_uses > older_uses || self.excluded_tools.contains(name) {
                // Some clients use an id again in a later turn.
                cleared_ids.remove(&id);
                continue;
            }
            if self.inputs.has(name) {
                block["input"] = json!({});
            }
            cleared_ids.insert(id);
            cleared_uses += 1;
        }
        cleared_uses
    }
}

impl Inputs {
    fn has(&self, tool: &str) -> bool {
        match self {
            Self::All => true,
            Self::Named(tools) => tools.contains(tool),
        }
    }
}

impl Cleared {
    /// The `context_management` of the response.
    pub(super) fn report(&self, cleared_tokens: usize) -> Value {
        let edit = json!({"type": CLEAR_TOOL_USES, "cleared_tool_uses": self.tool_uses, "cleared_input_tokens": cleared_tokens});
        json!({"applied_edits": [edit]})
    }
}

fn kept_turns(edit: Fields) -> Result<Option<usize>, ApiError> {
    let Some(keep) = edit.get("keep") else { return Ok(None) };
    if keep == "all" || keep["type"] == "all" {
        return Ok(Some(usize::MAX));
    }
    match keep["value"].as_u64() {
        Some(turns @ 1..) if keep["type"] == "thinking_turns" => Ok(Some(turns as usize)),
        _ => Err(edit.invalid("keep", "must be all, or thinking_turns with a value above 0")),
    }
}

/// Reads `{"type": UNIT, "value": COUNT}`.
pub(in crate::adapters) fn amount(edit: Fields, name: &'static str, unit: &str) -> Result<Option<usize>, ApiError> {
    let Some(amount) = edit.get(name) else { return Ok(None) };
    match integer(&amount["value"]) {
        Some(value @ 0..) if amount["type"] == unit => Ok(Some(value as usize)),
        _ => Err(edit.invalid(name, format!("must have the type {unit} and a value of 0 or more"))),
    }
}

/// The content blocks of all messages.
fn blocks(body: &mut Object) -> impl Iterator<Item = &mut Value> {
    let messages = body.get_mut("messages").and_then(Value::as_array_mut).into_iter().flatten();
    messages.filter_map(|message| message.get_mut("content")?.as_array_mut()).flatten()
}

/// A `tool_reference` stays, because it carries the definition of a tool that the model may still call.
fn clear_result(result: &mut Value) {
    let mut content = vec![json!({"type": "text", "text": CLEARED})];
    content.extend(result["content"].as_array().into_iter().flatten().filter(|part| part["type"] == "tool_reference").cloned());
    result["content"] = content.into();
}

/// Leaves the body with the descriptions of those `images` whose marks it still has.
fn renumber_images(body: &mut Object, images: &[Description]) {
    let mut kept = Vec::new();
    let mut renumber = |part: &mut Value| {
        if let Some(("", index, "")) = part["text"].as_str().and_then(split_at_image)
            && let Some(image) = images.get(index)
        {
            part["text"] = image_mark(kept.len()).into();
            kept.push(image.clone());
        }
    };
    for block in blocks(body) {
        renumber(block);
        for part in block.get_mut("content").and_then(Value::as_array_mut).into_iter().flatten() {
            renumber(part);
        }
    }
    describe(body, &kept);
}
