//! The grammar of a call's arguments, which may come in any order.
//!
//! llguidance's `%json` fixes the order of properties, so a model that writes a later one first can no longer write the earlier one, and
//! an optional argument is lost without a sign. Its parametric rules keep a bit for each argument that has been written.

use super::super::constraint::literal;
use super::super::format::{Tags, keyword};
use super::super::parameters::{self, Form};
use super::super::schema;
use super::super::tools::Tool;
use super::free::Continuations;
use super::{Builder, TEXT, without};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Bits of a rule's parameter. An object with more properties has them in the schema's order.
pub(super) const ANY_ORDER_MAX: usize = 64;
/// Levels of objects and arrays whose properties may come in any order; references may form a cycle.
const ANY_ORDER_DEPTH_MAX: usize = 4;
/// Keywords that constrain nothing.
const ANNOTATIONS: [&str; 8] = ["description", "title", "default", "examples", "$comment", "$schema", "$defs", "definitions"];
/// The separators of `schema::expression`.
const COMMA: &str = "/, ?/";
const COLON: &str = "/: ?/";

/// What arguments in any order may add to a grammar in a JSON format. Later objects fall back to `%json`, which is more compact.
#[derive(Clone)]
pub(super) struct Budget {
    properties: usize,
    expanded_bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { properties: 1024, expanded_bytes: 128 << 10 }
    }
}

pub(super) struct Member {
    pub rule: String,
    pub required: bool,
    /// Another way to write it, which ends the arguments.
    pub last: Option<String>,
    /// It may be an unescaped string whose closing delimiter turns out to be part of it.
    pub may_continue: bool,
}

/// Where each argument has a grammar of its own, every `$ref` may copy its tool's schema. The bytes that this may come to.
pub(super) fn expanded_bytes(tool: &Tool) -> usize {
    let text = tool.parameters.to_string();
    text.matches("\"$ref\"").count() * text.len()
}

impl Builder<'_> {
    /// The declared arguments, each at most once, and the tags that end the call.
    pub(super) fn tagged_arguments(&mut self, tool: &Tool, tags: &Tags) -> String {
        let required = required(&tool.parameters);
        let member = |key: &str| {
            let opening = self.pieces(&[tags.key_open, key]);
            let forms = if tags.typed {
                parameters::marked_forms(&tool.parameters, key)
            } else {
                vec![parameters::form(&tool.parameters, key)]
            };
            let text_max = forms.iter().find_map(|form| if let Form::Text(_, max) = form { Some(*max) } else { None });
            let may_continue = text_max.is_some_and(|max| self.may_continue(max));
            let values: Vec<String> = forms.into_iter().map(|form| self.tagged_value(tool, key, tags, form)).collect();
            let value = format!("({}) {}", values.join(" | "), self.pieces(&[tags.end]));
            let rule = format!("{opening} {}", self.shared_rule(&value));
            let open_ended = [self.unclosed_value(tool, key, tags), text_max.and_then(|max| self.string_with_markup(tool, max))];
            let before = self.after_key(tags, true);
            let mut last: Vec<String> = open_ended.iter().flatten().map(|value| format!("{before} {value}")).collect();
            if may_continue && !tags.end.is_empty() {
                last.push(format!("{} {}", values[0], self.instead_of(&[tags.end])));
            }
            let last = (!last.is_empty()).then(|| format!("{opening} {}", self.shared_rule(&last.join(" | "))));
            Member { rule, required: required.contains(key), last, may_continue }
        };
        let members: Vec<Member> = keys(&tool.parameters).map(member).collect();
        // DeepSeek's calls without arguments have an empty line.
        let tail = format!("{}{}", if tags.typed && required.is_empty() { "\"\\n\"? " } else { "" }, self.pieces(self.syntax.tail));
        if (1..=ANY_ORDER_MAX).contains(&members.len()) {
            return self.any_order(members, None, ("", &tail));
        }
        members.iter().map(|member| format!("({}){} ", member.rule, if member.required { "" } else { "?" })).chain([tail]).collect()
    }

    /// The same as a Python call's arguments, with values in JSON.
    pub(super) fn keyword_arguments(&mut self, tool: &Tool) -> String {
        let required = required(&tool.parameters);
        let member = |key: &str| {
            let value = self.json_value(tool, tool.parameters["properties"].get(key).unwrap_or(&Value::Bool(true)), 1);
            Member {
                rule: format!("{} \"=\" {value}", literal(&keyword(key))),
                required: required.contains(key),
                last: None,
                may_continue: false,
            }
        };
        let members: Vec<Member> = keys(&tool.parameters).map(member).collect();
        if (1..=ANY_ORDER_MAX).contains(&members.len()) {
            return format!("\"(\" {}", self.any_order(members, None, (COMMA, "\")\"")));
        }
        let each = members.iter().map(|member| format!("({} {COMMA}){} ", member.rule, if member.required { "" } else { "?" }));
        format!("\"(\" {}\")\"", each.collect::<String>())
    }

    /// Free text that lacks its closing tag, and the rest of its call. Otherwise all that would count as the value, and the model could
    /// not end its turn. The parser finds the arguments in it, unchecked, so a strict tool does not get this.
    fn unclosed_value(&mut self, tool: &Tool, key: &str, tags: &Tags) -> Option<String> {
        let is_free = matches!(parameters::form(&tool.parameters, key), Form::Text(0, None));
        let spelled = self.syntax.tail.iter().take_while(|piece| self.special(piece).is_none()).count();
        if tool.strict || !is_free || tags.padding.is_empty() || spelled == 0 || self.special(tags.value_close).is_some() {
            return None;
        }
        let (next, end) = ([tags.padding, tags.key_open].concat(), [tags.padding, &self.syntax.tail[..spelled].concat()].concat());
        let text = format!("({TEXT} & {}) ({} {TEXT})?", without(tags.value_close), literal(&next));
        let body = format!("(({text}) & {}) {}", without(&end), literal(&end));
        Some(format!("{} {}", self.shared_terminal(&body), self.pieces(&self.syntax.tail[spelled..])))
    }

    /// What stands between a key and its value.
    fn after_key(&self, tags: &Tags, is_string: bool) -> String {
        self.pieces(&[&[tags.attribute(is_string).as_str()], tags.key_close, &[tags.padding]].concat())
    }

    /// All that follows a key, through the value's closing tag.
    fn tagged_value(&mut self, tool: &Tool, key: &str, tags: &Tags, form: Form<'_>) -> String {
        let (before, close) = (self.after_key(tags, !matches!(form, Form::Json)), self.pieces(&[tags.padding, tags.value_close]));
        let text = match form {
            Form::Json => {
                let schema = tool.parameters["properties"].get(key).unwrap_or(&Value::Bool(true));
                return format!("{before} {} {close}", self.json_value(tool, schema, 1));
            }
            Form::Choice(choices) => choices.into_iter().map(literal).collect::<Vec<_>>().join(" | "),
            Form::Text(min, max) => {
                let max = max.map_or_else(String::new, |max| max.to_string());
                format!("/(?s:.{{{min},{max}}})/ & {}", without(tags.value_close))
            }
        };
        let value = self.through_token(&format!("({text}) {}", literal(tags.padding)), tags.value_close);
        format!("{before} {}", value.unwrap_or_else(|| self.shared_terminal(&format!("({text}) {close}"))))
    }

    pub(super) fn json_arguments(&mut self, tool: &Tool) -> String {
        let left = self.budget.expanded_bytes.checked_sub(expanded_bytes(tool));
        let object = left.and_then(|left| {
            self.budget.expanded_bytes = left;
            self.json_object(tool, &tool.parameters, 0)
        });
        object.unwrap_or_else(|| self.rule(&schema::expression(&tool.parameters, !tool.strict)))
    }

    /// The rule for a part of a tool's schema that is `depth` levels down.
    fn json_value(&mut self, tool: &Tool, schema: &Value, depth: usize) -> String {
        if let Some(rule) = self.json_container(tool, schema, depth) {
            return rule;
        }
        self.shared_rule(&schema::expression(&standing_alone(tool, schema), !tool.strict))
    }

    /// The rule for an object with properties, or an array of them, that has no other constraint.
    fn json_container(&mut self, tool: &Tool, schema: &Value, depth: usize) -> Option<String> {
        let target = schema["$ref"].as_str().filter(|_| has_only(schema, &["$ref"]));
        let schema = target.and_then(|target| schema::resolve(&tool.parameters, target)).unwrap_or(schema);
        if depth > ANY_ORDER_DEPTH_MAX {
            return None;
        }
        if schema["type"] != "array" {
            return self.json_object(tool, schema, depth);
        }
        let least = schema.get("minItems").map_or(Some(0), Value::as_u64).filter(|least| *least <= 1)?;
        let item =
            has_only(schema, &["type", "items", "minItems"]).then(|| self.json_container(tool, &schema["items"], depth + 1))??;
        Some(self.rule(&format!("\"[\" ({item} ({COMMA} {item})*){} \"]\"", if least == 0 { "?" } else { "" })))
    }

    fn json_object(&mut self, tool: &Tool, schema: &Value, depth: usize) -> Option<String> {
        let (properties, required) = (schema["properties"].as_object()?, required(schema));
        let plain = schema["type"] == "object"
            && has_only(schema, &["type", "properties", "required", "additionalProperties"])
            && (1..=ANY_ORDER_MAX).contains(&properties.len())
            && required.iter().all(|key| properties.contains_key(*key))
            && properties.values().all(Value::is_object);
        // Each reference that is left at the last level would copy the tool's schema.
        let recursive = depth > 0 && schema["properties"].to_string().contains("\"$ref\"");
        self.budget.properties = self.budget.properties.checked_sub(properties.len()).filter(|_| plain && !recursive)?;
        let keys: Vec<String> = properties.keys().map(|key| literal(&json!(key).to_string())).collect();
        let member = |((key, schema), quoted): ((&String, &Value), &String)| Member {
            rule: format!("{quoted} {COLON} {}", self.json_value(tool, schema, depth + 1)),
            required: required.contains(key.as_str()),
            last: None,
            may_continue: false,
        };
        let members = properties.iter().zip(&keys).map(member).collect();
        let other = schema.get("additionalProperties").filter(|other| **other != false).map(|other| {
            let key = self.terminal(&format!(r#"/"[^"\\\x00-\x1f]*"/ & ~({})"#, keys.join(" | ")));
            format!("{key} {COLON} {}", self.json_value(tool, other, depth + 1))
        });
        let members = self.any_order(members, other, (COMMA, "\"}\""));
        Some(self.rule(&format!("\"{{\" {members}")))
    }

    /// Each of `members` at most once and the required ones for certain, among any number of `other`; then `end`.
    pub(super) fn any_order(&mut self, mut members: Vec<Member>, other: Option<String>, (separator, end): (&str, &str)) -> String {
        members.sort_by_key(|member| !member.required);
        let required = members.iter().filter(|member| member.required).count();
        let rules: Vec<String> = members.iter().map(|member| self.rule(&member.rule)).collect();
        let rest = format!("rest_{}", self.rules.len());
        let after_string = format!("text_{}", self.rules.len());
        let after = |bit: usize| if members[bit].may_continue { &after_string } else { &rest };
        let each = rules.iter().enumerate();
        let mut first: Vec<String> = each.clone().map(|(bit, rule)| format!("{rule} {}::{:#x}", after(bit), 1u64 << bit)).collect();
        let mut next: Vec<String> =
            each.map(|(bit, rule)| format!("{separator} {rule} {}::set_bit({bit}) %if bit_clear({bit})", after(bit))).collect();
        first.extend(other.iter().map(|other| format!("{other} {rest}::0x0")));
        next.extend(other.iter().map(|other| format!("{separator} {other} {rest}::_")));
        for (bit, last) in members.iter().enumerate().filter_map(|(bit, member)| Some((bit, member.last.as_ref()?))) {
            first.push(last.clone());
            next.push(format!("{separator} {last} %if bit_clear({bit})"));
        }
        first.extend((required == 0).then(|| end.to_owned()));
        let if_complete = if required == 0 { String::new() } else { format!(" %if is_ones([0:{required}])") };
        next.push(format!("{end}{if_complete}"));
        self.rules.push(format!("{rest}::_ : {}", next.join(" | ")));
        if members.iter().any(|member| member.may_continue) {
            let Continuations { always, when_complete, when_full } = self.continuations();
            let full = if other.is_none() { format!(" | {when_full} %if is_ones([0:{}])", members.len()) } else { String::new() };
            self.rules.push(format!("{after_string}::_ : {rest}::_ | {always} | {when_complete}{if_complete}{full}"));
        }
        format!("({})", first.join(" | "))
    }
}

/// The declared properties, then those that are only required.
pub(super) fn keys(schema: &Value) -> impl Iterator<Item = &str> {
    let declared = schema["properties"].as_object().into_iter().flatten().map(|(key, _)| key.as_str());
    declared.chain(required(schema).into_iter().filter(|key| schema["properties"].get(key).is_none()))
}

pub(super) fn required(schema: &Value) -> BTreeSet<&str> {
    schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Whether a schema has no constraint but these.
fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    let known = |key: &String| keywords.contains(&key.as_str()) || ANNOTATIONS.contains(&key.as_str());
    schema.as_object().is_some_and(|fields| fields.keys().all(known))
}

/// A part of a tool's schema as a schema of its own: if it has references, the tool's schema goes with it.
fn standing_alone(tool: &Tool, part: &Value) -> Value {
    let mut schema = part.clone();
    if schema.is_object() && rebase_references(&mut schema) {
        let mut root = tool.parameters.clone();
        rebase_references(&mut root);
        schema["$defs"] = json!({"tool": root});
    }
    schema
}

/// Points local references into `$defs/tool`; false if there are none.
fn rebase_references(value: &mut Value) -> bool {
    let mut found = false;
    if let Some(Value::String(target)) = value.get_mut("$ref")
        && let Some(path) = target.strip_prefix('#')
    {
        *target = format!("#/$defs/tool{path}");
        found = true;
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| found |= rebase_references(item)),
        Value::Object(fields) => fields.values_mut().for_each(|field| found |= rebase_references(field)),
        _ => {}
    }
    found
}
