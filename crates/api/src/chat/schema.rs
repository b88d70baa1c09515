//! JSON schemas as llguidance's `%json` expressions.

mod narrow;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

/// Deepest nesting of a schema, counted in JSON objects and arrays.
pub(super) const SCHEMA_DEPTH_MAX: usize = 64;

/// What llguidance's date formats allow and validators refuse: the year 0, February 29 outside leap years, and second 60.
const REAL_DATE: &str = concat!(
    "^(([1-9][0-9]{3}|0[1-9][0-9]{2}|00[1-9][0-9]|000[1-9])-((0[13-9]|1[0-2])-[0-9]{2}|02-([01][0-9]|2[0-8]))",
    "|([0-9]{2}(0[48]|[2468][048]|[13579][26])|(0[48]|[2468][048]|[13579][26])00)-02-29)([Tt][0-9]{2}:[0-9]{2}:[0-5].*)?$",
);

/// What a URI's fragment may not hold, beside all that is not ASCII.
const NOT_IN_FRAGMENT: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// What a local `$ref` names. Generators write it with or without percent-encoding.
pub(super) fn resolve<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    let pointer = reference.strip_prefix('#')?;
    root.pointer(&percent_decode_str(pointer).decode_utf8_lossy()).or_else(|| root.pointer(pointer))
}

/// llguidance takes only a valid URI.
fn encode_reference(node: &mut Value) {
    if let Some(Value::String(reference)) = node.get_mut("$ref")
        && let Some(pointer) = reference.strip_prefix('#')
    {
        *reference = format!("#{}", utf8_percent_encode(&percent_decode_str(pointer).decode_utf8_lossy(), NOT_IN_FRAGMENT));
    }
}

pub(super) fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// The Lark expression for the instances of a schema. They are written on one line, with at most one space after `,` and `:`, so that a
/// model cannot go on writing whitespace. `lenient` ignores the keywords that llguidance cannot enforce, in place of failing to compile.
pub(super) fn expression(schema: &Value, lenient: bool) -> String {
    let mut narrower = narrow::Narrower::new(schema);
    let mut schema = match schema {
        Value::Object(_) => schema.clone(),
        Value::Bool(true) => json!({}),
        other => json!({"allOf": [other]}),
    };
    let mut composite = false;
    visit(&mut schema, &mut |node| composite |= combines_objects(node));
    visit(&mut schema, &mut |node| {
        // They only lengthen the grammar, which is sent to the nodes.
        if let Some(fields) = node.as_object_mut() {
            fields.retain(|key, _| !matches!(key.as_str(), "description" | "title" | "examples" | "$comment"));
            // llguidance refuses these keywords even where they demand nothing, as in the records of Zod.
            fields.retain(|key, rule| {
                !(key == "propertyNames" && *rule == json!({"type": "string"}) || key == "uniqueItems" && *rule == false)
            });
        }
        narrower.apply(node);
        encode_reference(node);
        if lenient {
            drop_unsupported_patterns(node);
        }
        if matches!(node["format"].as_str(), Some("date" | "date-time")) && node.get("pattern").is_none() {
            node["pattern"] = REAL_DATE.into();
        }
        if !composite && lists_all_properties(node) {
            node["additionalProperties"] = false.into();
        }
    });
    schema["x-guidance"] = json!({
        "whitespace_flexible": false, "item_separator": ", ?", "key_separator": ": ?", "lenient": lenient, "coerce_one_of": lenient,
    });
    format!("%json {schema}")
}

/// llguidance's `lenient` does not cover regular expressions that its engine cannot match.
fn drop_unsupported_patterns(node: &mut Value) {
    let Some(fields) = node.as_object_mut() else { return };
    if fields.get("pattern").and_then(Value::as_str).is_some_and(needs_backtracking) {
        fields.shift_remove("pattern");
    }
    let keys = fields.get("patternProperties").and_then(Value::as_object);
    if keys.is_some_and(|keys| keys.keys().any(|pattern| needs_backtracking(pattern))) {
        fields.shift_remove("patternProperties");
        fields.insert("additionalProperties".into(), true.into());
    }
}

/// Whether a pattern has look-around, a word boundary, an atomic group or a backreference.
pub(super) fn needs_backtracking(pattern: &str) -> bool {
    let mut rest = pattern;
    while let Some(at) = rest.find(['\\', '(']) {
        let (escape, after) = (rest[at..].starts_with('\\'), &rest[at + 1..]);
        let group = ["?=", "?!", "?<=", "?<!", "?>", "?P="].iter().any(|opening| after.starts_with(opening));
        let reference = after.starts_with(|c| matches!(c, '0'..='9' | 'k' | 'b' | 'B' | 'Z'));
        if escape && reference || !escape && group {
            return true;
        }
        rest = &after[if escape { after.ceil_char_boundary(1) } else { 0 }..];
    }
    false
}

/// Whether an object schema names its properties and is silent about others. It then gets no others: that is still valid for the schema,
/// and a small model would invent keys without end.
fn lists_all_properties(node: &Value) -> bool {
    let Some(properties) = node["properties"].as_object().filter(|properties| !properties.is_empty()) else { return false };
    let mut required = node["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let silent = ["additionalProperties", "patternProperties", "minProperties"].iter().all(|key| node.get(key).is_none());
    silent && required.all(|name| properties.contains_key(name))
}

/// Whether one object may be described by several schemas, so that closing one of them would change what the others mean.
fn combines_objects(node: &Value) -> bool {
    let any = |keys: &[&str]| keys.iter().any(|key| node.get(key).is_some());
    any(&["oneOf"])
        || node["allOf"].get(1).is_some()
        || any(&["allOf", "anyOf", "$ref"]) && any(&["properties", "required", "minProperties"])
}

/// Calls `each` on a schema and on the schemas inside it.
fn visit(node: &mut Value, each: &mut dyn FnMut(&mut Value)) {
    each(node);
    for (key, value) in node.as_object_mut().into_iter().flatten() {
        match (key.as_str(), value) {
            ("properties" | "patternProperties" | "$defs" | "definitions", Value::Object(named)) => {
                named.values_mut().for_each(|inner| visit(inner, each));
            }
            ("anyOf" | "oneOf" | "allOf" | "prefixItems" | "items", Value::Array(list)) => {
                list.iter_mut().for_each(|inner| visit(inner, each));
            }
            ("items" | "additionalItems" | "additionalProperties", inner) => visit(inner, each),
            _ => {}
        }
    }
}
