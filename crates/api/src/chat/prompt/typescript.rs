//! Declares a tool in the TypeScript that gpt-oss was trained on, which is that of OpenAI's renderer, openai-harmony.
//!
//! The layout is the renderer's, with its oddities: an object's description stands before its brace too, and a closing brace has the
//! indent of the members. Where the renderer writes `any` for `anyOf`, null or listed values without a type, this writes the type.
//! References are not followed; `inline.rs` has replaced them.

use std::collections::HashSet;

use serde_json::Value;

use crate::chat::parameters::values;

const MEMBER_INDENT: usize = 4;
/// The width of the ` | ` before an option of a union.
const OPTION_INDENT: usize = 3;
/// Deeper lines are not indented further, so that the text stays linear in the schema's size.
const INDENT_MAX: usize = 32;
const TYPES: [&str; 7] = ["object", "array", "string", "number", "integer", "boolean", "null"];

/// The comment and the type of a tool's `function`, without a line feed at the end.
pub(super) fn declaration(function: &Value) -> String {
    let mut writer = Writer::default();
    for line in function["description"].as_str().unwrap_or_default().lines() {
        writer.comment(0, line);
    }

    writer.text.extend(["type ", function["name"].as_str().unwrap_or_default(), " = ("]);
    if !function["parameters"].is_null() {
        writer.text += "_: ";
        writer.schema(&function["parameters"], 0);
    }
    writer.text + ") => any;"
}

#[derive(Default)]
struct Writer {
    text: String,
}

impl Writer {
    fn schema(&mut self, schema: &Value, indent: usize) {
        if let Some(options) = options(schema) {
            for option in options {
                self.text.push('\n');
                self.option(option, None, indent);
            }
            return;
        }

        let names = type_names(schema);
        if names.is_empty() {
            let literals: Vec<String> = values(schema).unwrap_or_default().iter().map(Value::to_string).collect();
            self.text += &if literals.is_empty() { "any".to_owned() } else { literals.join(" | ") };
        }
        for (index, name) in names.iter().enumerate() {
            if index > 0 {
                self.text += " | ";
            }
            match *name {
                "object" => self.object(schema, indent),
                "array" => self.array(schema, indent),
                "string" => self.string(schema),
                "integer" => self.text += "number",
                other => self.text += other,
            }
        }
        if schema["nullable"] == true && !names.contains(&"null") {
            self.text += " | null";
        }
    }

    fn string(&mut self, schema: &Value) {
        let listed = values(schema).unwrap_or_default().iter().filter_map(Value::as_str);
        let literals: Vec<String> = listed.map(|text| format!("\"{text}\"")).collect();
        self.text += &if literals.is_empty() { "string".to_owned() } else { literals.join(" | ") };
    }

    fn array(&mut self, schema: &Value, indent: usize) {
        let Some(items) = schema.get("items") else {
            self.text += "Array<any>";
            return;
        };

        // The renderer has no form for these, and `[]` after them would bind only to the last option.
        if items.get("anyOf").is_some() || items["nullable"] == true {
            self.text += "Array<";
            self.schema(items, indent);
            if options(items).is_some() {
                self.text.push('\n');
                self.indent(indent);
            }
            self.text.push('>');
        } else {
            self.schema(items, indent);
            self.text += "[]";
        }
    }

    fn object(&mut self, schema: &Value, indent: usize) {
        if let Some(description) = schema["description"].as_str() {
            self.comment(indent, description);
        }

        let required: HashSet<&str> = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        self.text += "{\n";
        for (name, member) in schema["properties"].as_object().into_iter().flatten() {
            let label = format!("{name}{}:", if required.contains(name.as_str()) { "" } else { "?" });
            self.annotations(member, indent);
            match options(member) {
                Some(options) => self.union_member(&label, member, options, indent),
                None => self.plain_member(&label, member, indent),
            }
        }
        self.indent(indent);
        self.text.push('}');
    }

    /// The comments above a member.
    fn annotations(&mut self, member: &Value, indent: usize) {
        if let Some(title) = member["title"].as_str() {
            self.comment(indent, title);
            self.indent(indent);
            self.text += "//\n";
        }
        if let Some(description) = member["description"].as_str() {
            self.comment(indent, description);
        }
        if let Some(examples) = member["examples"].as_array().filter(|examples| !examples.is_empty()) {
            self.comment(indent, "Examples:");
            for example in examples.iter().filter_map(Value::as_str) {
                self.comment(indent, &format!("- \"{example}\""));
            }
        }
    }

    fn plain_member(&mut self, label: &str, member: &Value, indent: usize) {
        self.indent(indent);
        self.text.extend([label, " "]);
        self.schema(member, indent + MEMBER_INDENT);
        self.text.push(',');
        if let Some(default) = default(member) {
            self.text.extend([" // ", &default]);
        }
        self.text.push('\n');
    }

    fn union_member(&mut self, label: &str, member: &Value, options: &[Value], indent: usize) {
        if let Some(default) = default(member) {
            self.comment(indent, &default);
        }
        self.indent(indent);
        self.text.extend([label, "\n"]);
        for option in options {
            self.option(option, member["description"].as_str(), indent);
            self.text.push('\n');
        }
        self.indent(indent);
        self.text += ",\n";
    }

    /// One option of a union. Its description is left out if it repeats the one `above` the union.
    fn option(&mut self, option: &Value, above: Option<&str>, indent: usize) {
        self.indent(indent);
        self.text += " | ";
        self.schema(option, indent + OPTION_INDENT);

        let description = option["description"].as_str().filter(|description| Some(*description) != above);
        let remarks: Vec<String> = description.map(str::to_owned).into_iter().chain(default(option)).collect();
        if !remarks.is_empty() {
            self.text.extend([" // ", &remarks.join(" ")]);
        }
    }

    fn comment(&mut self, indent: usize, text: &str) {
        self.indent(indent);
        self.text.extend(["// ", text, "\n"]);
    }

    fn indent(&mut self, indent: usize) {
        self.text.extend(std::iter::repeat_n(' ', indent.min(INDENT_MAX)));
    }
}

/// The options of a union. Beside properties of its own, a union mostly says which of them are required, so those are shown instead.
fn options(schema: &Value) -> Option<&[Value]> {
    if schema["properties"].as_object().is_some_and(|properties| !properties.is_empty()) {
        return None;
    }
    let options = schema["oneOf"].as_array().or(schema["anyOf"].as_array())?;
    (!options.is_empty()).then_some(options)
}

/// JSON's types among those of a schema, each once.
fn type_names(schema: &Value) -> Vec<&str> {
    let given = schema["type"].as_array().map_or(std::slice::from_ref(&schema["type"]), Vec::as_slice);
    let mut names = Vec::new();
    for name in given.iter().filter_map(Value::as_str) {
        if TYPES.contains(&name) && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// The remark on a schema's default.
fn default(schema: &Value) -> Option<String> {
    let is_listed = schema["enum"].get(0).is_some();
    Some(match schema.get("default")? {
        Value::String(text) if is_listed => format!("default: {text}"),
        Value::String(text) => format!("default: \"{text}\""),
        other => format!("default: {other}"),
    })
}
