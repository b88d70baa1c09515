//! What the tokenizer class of Kimi K2.5 and later does to tools before its template runs: it sorts their keys, and declares them in
//! TypeScript as the variable `tools_ts_str`. The format is that of Moonshot's `tool_declaration_ts.py`.
//!
//! Where that code fails on a schema, the functions here give `None`, and the template falls back to JSON as it does there.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use crate::python_json;
use crate::template::CHAT_TEXT_BYTES_MAX;
use crate::template_python::python_str;

/// The template's variable.
pub(crate) const DECLARATIONS: &str = "tools_ts_str";
const INDENT: &str = "  ";

/// The tools with the keys of every object in order.
pub(crate) fn sorted(tools: &[Value]) -> Value {
    let mut tools = Value::from(tools);
    tools.sort_all_objects();
    tools
}

/// The declarations of [`sorted`] tools.
pub(crate) fn declarations(tools: &Value) -> Option<String> {
    let mut text = String::from("# Tools\n\n## functions\nnamespace functions {\n");
    let functions: Vec<&Value> = tools.as_array()?.iter().filter(|tool| tool["type"] == "function").collect();
    for tool in &functions {
        text += &Writer::default().function(&tool["function"])?;
        if text.len() > CHAT_TEXT_BYTES_MAX {
            return None;
        }
    }
    (!functions.is_empty()).then(|| text + "}\n")
}

/// The kinds of schema that the format knows.
enum Schema<'a> {
    /// A TypeScript type, and the keywords that its comment shows.
    Named(&'a str, &'static [&'static str]),
    Reference(&'a str),
    AnyOf(&'a [Value]),
    Enum(&'a [Value]),
    Union(&'a [Value]),
    Object,
    Array,
}

impl<'a> Schema<'a> {
    fn of(schema: &'a Value) -> Option<Self> {
        if let Value::Bool(allows_all) = schema {
            return Some(Self::Named(if *allows_all { "any" } else { "null" }, &[]));
        }
        let fields = schema.as_object()?;
        Some(match (fields.get("$ref"), fields.get("anyOf"), fields.get("enum"), fields.get("type")) {
            (Some(reference), ..) => Self::Reference(reference.as_str()?),
            (_, Some(choices), ..) => Self::AnyOf(choices.as_array()?),
            (.., Some(values), kind) => Self::Enum(values.as_array().filter(|values| enum_has_type(values, kind))?),
            (.., Some(Value::Array(kinds))) => Self::Union(kinds),
            (.., Some(kind)) => match kind.as_str()? {
                "object" => Self::Object,
                "array" => Self::Array,
                "string" => Self::Named("string", &["maxLength", "minLength", "pattern"]),
                "number" | "integer" => Self::Named("number", &["maximum", "minimum"]),
                other => Self::Named(other, &[]),
            },
            _ => return fields.is_empty().then_some(Self::Named("any", &[])),
        })
    }

    fn keywords(&self) -> &'static [&'static str] {
        match self {
            Self::Named(_, keywords) => keywords,
            Self::Array => &["maxItems", "minItems"],
            _ => &[],
        }
    }
}

fn enum_has_type(values: &[Value], kind: Option<&Value>) -> bool {
    let kind = match kind.and_then(Value::as_array).map(Vec::as_slice) {
        None => kind,
        Some([kind]) => Some(kind),
        Some([kind, null] | [null, kind]) if null == "null" => Some(kind),
        Some(_) => return false,
    };
    values.iter().filter(|value| !value.is_null()).all(|value| match kind.and_then(Value::as_str) {
        Some("string") => value.is_string(),
        Some("number") => value.is_number() || value.is_boolean(),
        Some("integer") => value.is_i64() || value.is_u64() || value.is_boolean(),
        Some("boolean") => value.is_boolean(),
        _ => true,
    })
}

/// Writes one function.
#[derive(Default)]
struct Writer<'a> {
    text: String,
    /// The entries of `$defs` so far.
    definitions: BTreeMap<&'a str, &'a Value>,
    /// A part of the parameters' schema refers to the whole.
    recursive: bool,
}

impl<'a> Writer<'a> {
    fn function(mut self, function: &'a Value) -> Option<String> {
        let parameters = &function["parameters"];
        self.object(parameters, "")?;
        let mut argument = std::mem::take(&mut self.text);
        if self.recursive {
            self.text += "interface parameters {";
            self.members(parameters, &properties(parameters)?, "")?;
            self.text += "\n}\n";
            argument = "parameters".into();
        }
        for (name, schema) in self.definitions.clone() {
            self.description(schema.as_object().map(|_| schema)?, "")?;
            self.text.extend(["interface ", name, " "]);
            self.schema(schema, "")?;
            self.text.push('\n');
        }
        self.description(function, "")?;
        let name = function["name"].as_str().unwrap_or("function");
        Some(format!("{}type {name} = (_: {argument}) => any;\n", self.text))
    }

    fn schema(&mut self, schema: &'a Value, indent: &str) -> Option<()> {
        match Schema::of(schema)? {
            Schema::Named(name, _) => self.text += name,
            Schema::Reference("#") => {
                self.recursive = true;
                self.text += "parameters";
            }
            Schema::Reference(path) => {
                let name = path.strip_prefix("#/$defs/")?.rsplit('/').next()?;
                self.text += self.definitions.contains_key(name).then_some(name)?;
            }
            Schema::AnyOf(choices) => {
                for (place, choice) in choices.iter().enumerate() {
                    self.text += if place > 0 { " | " } else { "" };
                    self.schema(choice, indent)?;
                }
            }
            Schema::Enum(values) => {
                let literal = |value: &Value| value.as_str().map_or_else(|| python_str(value), |text| format!("\"{text}\""));
                self.text += &values.iter().map(literal).collect::<Vec<_>>().join(" | ");
            }
            Schema::Union(kinds) => self.text += &kinds.iter().map(union_member).collect::<Option<Vec<_>>>()?.join(" | "),
            Schema::Object => self.object(schema, indent)?,
            Schema::Array => self.array(&schema["items"], indent)?,
        }
        Some(())
    }

    fn object(&mut self, schema: &'a Value, indent: &str) -> Option<()> {
        for (name, definition) in schema["$defs"].as_object().into_iter().flatten() {
            self.definitions.insert(name, definition);
        }
        let (mut members, others) = (properties(schema)?, &schema["additionalProperties"]);
        members.sort_by_key(|(_, required)| !required);
        self.text.push('{');
        self.members(schema, &members, indent)?;
        if !others.is_null() {
            self.text.extend([if members.is_empty() { "\n" } else { ",\n" }, indent, INDENT, "[k: string]: "]);
            match others {
                Value::Bool(false) => self.text += "never",
                _ => self.schema(others, &format!("{indent}{INDENT}"))?,
            }
        }
        if !members.is_empty() || !others.is_null() {
            self.text.extend(["\n", indent]);
        }
        self.text.push('}');
        Some(())
    }

    fn members(&mut self, object: &'a Value, members: &[(&str, bool)], indent: &str) -> Option<()> {
        let indent: &str = &format!("{indent}{INDENT}");
        for (place, &(name, required)) in members.iter().enumerate() {
            let schema = &object["properties"][name];
            self.text += if place > 0 { ",\n" } else { "\n" };
            self.comments(schema, indent)?;
            match &schema["default"] {
                Value::Null => {}
                flag @ Value::Bool(_) => self.text.extend([indent, "// Default: ", &python_str(flag), "\n"]),
                value => self.text.extend([indent, "// Default: ", &python_json(value), "\n"]),
            }
            self.text.extend([indent, name, if required { ": " } else { "?: " }]);
            self.schema(schema, indent)?;
        }
        Some(())
    }

    fn array(&mut self, items: &'a Value, indent: &str) -> Option<()> {
        if items.is_null() || items == false || items.as_array().is_some_and(Vec::is_empty) {
            self.text += "Array<any>";
            return Some(());
        }
        let inner = &format!("{indent}{INDENT}");
        self.text += "Array<\n";
        let start = self.text.len();
        self.comments(items, inner)?;
        if self.text.len() == start {
            self.text.pop();
            self.schema(items, indent)?;
        } else {
            self.text += inner;
            self.schema(items, inner)?;
            self.text.extend(["\n", indent]);
        }
        self.text.push('>');
        Some(())
    }

    fn comments(&mut self, schema: &Value, indent: &str) -> Option<()> {
        self.description(schema, indent)?;
        let keywords = Schema::of(schema)?.keywords().iter();
        let limits: Vec<String> = keywords.filter_map(|key| Some(format!("{key}: {}", python_str(schema.get(key)?)))).collect();
        if !limits.is_empty() {
            self.text.extend([indent, "// ", &limits.join(", "), "\n"]);
        }
        Some(())
    }

    fn description(&mut self, schema: &Value, indent: &str) -> Option<()> {
        let description = if schema["description"].is_null() { "" } else { schema["description"].as_str()? };
        for line in description.split('\n').filter(|_| !description.is_empty()) {
            if !line.is_empty() {
                self.text.extend([indent, "// ", line]);
            }
            self.text.push('\n');
            if self.text.len() > CHAT_TEXT_BYTES_MAX {
                return None;
            }
        }
        Some(())
    }
}

/// The names of an object's properties, and whether each is required.
fn properties(schema: &Value) -> Option<Vec<(&str, bool)>> {
    let Some(properties) = schema.get("properties") else { return Some(Vec::new()) };
    let required = schema.get("required").map_or(Some(&[][..]), |names| names.as_array().map(Vec::as_slice))?;
    let required: HashSet<&str> = required.iter().filter_map(Value::as_str).collect();
    Some(properties.as_object()?.keys().map(|name| (name.as_str(), required.contains(name.as_str()))).collect())
}

fn union_member(kind: &Value) -> Option<&str> {
    match kind.as_str()? {
        "integer" => Some("number"),
        "object" => Some("{}"),
        "array" => Some("Array<any>"),
        name @ ("string" | "number" | "boolean" | "null") => Some(name),
        _ => None,
    }
}
