//! The types that a tool's schema gives to its arguments.
//!
//! Formats with tags (Qwen3-Coder, GLM, DSML) write a string without quotes, so only the schema tells the string `1` from the number.

use super::json::{json_literal, repaired};
use super::python;
use serde_json::Value;

/// References that are followed to find one schema.
const STEPS_MAX: usize = 64;
/// Schemas that are visited to find the types of one value; see [`cost`].
const VISITS_MAX: usize = 256;

/// The JSON types that a schema allows.
#[derive(Clone, Debug, Default)]
pub(super) struct Types {
    string: bool,
    null: bool,
    number: bool,
    boolean: bool,
    array: bool,
    object: bool,
    /// A string has a pattern or a format, so quotes around it are JSON's and not its own.
    restricted: bool,
    /// The same holds for an optional string that may not be just any text.
    bounded: bool,
}

/// From a value to one inside it.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Key(String),
    Item,
}

impl Types {
    /// Of the argument `key` of a tool with these parameters. One that is not declared may have any type.
    pub fn of(parameters: &Value, key: &str) -> Self {
        let types = Self::at(parameters, &[Step::Key(key.to_owned())]);
        let is_optional = types.null && !types.other();
        Self { bounded: is_optional && !takes_any_string(&types, resolve(parameters, &parameters["properties"][key])), ..types }
    }

    /// Of the arguments that a tool does not declare.
    pub(crate) fn of_other_keys(parameters: &Value) -> Self {
        // No tag has an empty key.
        Self::of(parameters, "")
    }

    /// Of a value within the arguments. Where the schema is silent or too involved, it may have any type.
    pub fn at(parameters: &Value, path: &[Step]) -> Self {
        let (mut types, mut visits, mut schemas) = (Self::default(), VISITS_MAX, vec![parameters]);
        // The arguments may be a reference or a union, although their schema has a type.
        if parameters.get("properties").is_none() {
            let parts = referred(parameters, parameters).into_iter().chain(branches(parameters).into_iter().take(VISITS_MAX));
            let parts = alternatives(parameters, parts.collect(), &mut visits).unwrap_or_default().0;
            schemas = if parts.is_empty() { schemas } else { parts };
        }
        for step in path.iter().take(VISITS_MAX) {
            let inside = schemas.into_iter().filter_map(|schema| step.inside(schema)).collect();
            (schemas, types.restricted) = alternatives(parameters, inside, &mut visits).unwrap_or_default();
        }
        schemas.iter().copied().chain(schemas.is_empty().then_some(&Value::Null)).for_each(|schema| types.add(schema));
        types
    }

    fn add(&mut self, schema: &Value) {
        match (&schema["type"], values(schema)) {
            (Value::String(name), _) => self.allow(name),
            (Value::Array(names), _) => names.iter().filter_map(Value::as_str).for_each(|name| self.allow(name)),
            (_, Some(values)) => values.iter().for_each(|value| *self.flag(value) = true),
            _ => self.allow("any"),
        }
        self.null |= schema["nullable"] == true;
        self.restricted |= ["pattern", "format", "allOf"].iter().any(|key| schema.get(key).is_some());
    }

    /// Takes the names of programming languages too, which tools from other sources have. An unknown name allows any type.
    fn allow(&mut self, name: &str) {
        let Self { string, null, number, boolean, array, object, .. } = self;
        match name.trim().trim_end_matches(char::is_numeric).to_ascii_lowercase().as_str() {
            "string" | "str" | "text" | "varchar" | "char" | "enum" => *string = true,
            "null" => *null = true,
            "integer" | "number" | "int" | "uint" | "long" | "short" | "unsigned" | "float" | "double" => *number = true,
            "boolean" | "bool" => *boolean = true,
            "array" | "arr" | "list" | "sequence" => *array = true,
            "object" | "dict" => *object = true,
            _ => [string, null, number, boolean, array, object].into_iter().for_each(|flag| *flag = true),
        }
    }

    /// That of the value's type.
    fn flag(&mut self, value: &Value) -> &mut bool {
        match value {
            Value::String(_) => &mut self.string,
            Value::Null => &mut self.null,
            Value::Number(_) => &mut self.number,
            Value::Bool(_) => &mut self.boolean,
            Value::Array(_) => &mut self.array,
            Value::Object(_) => &mut self.object,
        }
    }

    /// Whether it allows more than strings and null.
    fn other(&self) -> bool {
        self.number || self.boolean || self.array || self.object
    }

    pub(crate) fn allows_string(&self) -> bool {
        self.string
    }

    pub(crate) fn allows_array(&self) -> bool {
        self.array
    }

    pub(crate) fn allows_object(&self) -> bool {
        self.object
    }

    /// Whether it allows only numbers, booleans and null, which cannot quote a tag.
    pub(crate) fn is_scalar(&self) -> bool {
        !(self.string || self.array || self.object)
    }

    /// With what the argument's tag says about the value, as far as the schema allows that.
    pub fn marked(self, is_string: Option<bool>) -> Self {
        match is_string {
            Some(true) if self.string => Self { string: true, ..Self::default() },
            Some(false) => Self { restricted: true, ..self },
            _ => self,
        }
    }

    /// Whether the value is a string whatever it says, so that it can be streamed.
    pub(crate) fn is_text(&self) -> bool {
        self.string && !(self.null || self.other() || self.restricted)
    }

    /// The value that a text stands for. What fits none of the types is passed on as a string, for the client to refuse.
    pub fn read(&self, text: &str) -> String {
        let json = json_literal(text.trim());
        let read = match serde_json::from_str::<Value>(json) {
            Ok(value) if value.is_string() || *self.clone().flag(&value) => Some(json.to_owned()),
            _ if self.string => None,
            parsed => self.read_loosely(json).or(parsed.ok().map(|_| json.to_owned())),
        };
        read.unwrap_or_else(|| Value::from(text).to_string())
    }

    /// As [`Self::read`], for a format that writes strings without quotes: the quotes around an optional string are its own.
    pub(crate) fn read_unquoted(&self, text: &str) -> String {
        let read = self.read(text);
        if self.keeps_quotes() && read.starts_with('"') { Value::from(text).to_string() } else { read }
    }

    /// Whether [`Self::read_unquoted`] may read a text that begins with `start` as anything but that string. The types allow a string.
    /// Once it is false, it is false for every longer start.
    pub(crate) fn may_begin_other_reading(&self, start: &str) -> bool {
        let start = start.trim_start();
        let word = start.trim_end();
        let may_spell = |constants: &[&str]| constants.iter().any(|constant| constant.starts_with(start) || *constant == word);
        let is_number_char = |c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.' | 'e' | 'E');
        let may_be_json = || {
            // A number that is out of range may come back into it with its exponent.
            let settled = word.trim_end_matches(is_number_char);
            serde_json::from_str::<Value>(settled).err().is_none_or(|error| error.is_eof())
        };

        match start.chars().next() {
            None => true,
            Some('"') => !self.keeps_quotes() && may_be_json(),
            Some('[') => self.array && may_be_json(),
            Some('{') => self.object && may_be_json(),
            Some('-' | '0'..='9') => self.number && word.chars().all(is_number_char),
            Some(_) => self.null && may_spell(&["null", "None"]) || self.boolean && may_spell(&["true", "True", "false", "False"]),
        }
    }

    /// Whether [`Self::read_unquoted`] takes quotes for a part of the string.
    pub(crate) fn keeps_quotes(&self) -> bool {
        self.string && !(self.other() || self.restricted || self.bounded)
    }

    /// Regular expressions for the strings that [`Self::read_unquoted`] may read as another value.
    pub(crate) fn misread_strings(&self) -> Vec<String> {
        let readings = [
            (!self.keeps_quotes(), r#""(?s:.*)""#),
            (self.null, "null|None"),
            (self.boolean, "true|True|false|False"),
            (self.number, r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?"),
            (self.array, r"\[(?s:.*)\]"),
            (self.object, r"\{(?s:.*)\}"),
        ];
        readings.iter().filter(|(applies, _)| *applies).map(|(_, regex)| (*regex).to_owned()).collect()
    }

    /// Other spellings of a value, for a schema that takes no string. An array or object may have the slips that [`repaired`] knows.
    fn read_loosely(&self, text: &str) -> Option<String> {
        let constant = match text.to_ascii_lowercase().as_str() {
            "null" if self.null => Some("null"),
            "true" | "1" if self.boolean => Some("true"),
            "false" | "0" if self.boolean => Some("false"),
            _ => None,
        };
        if !text.starts_with(['[', '{']) {
            return constant.map(str::to_owned).or_else(|| python::number(text).filter(|_| self.number));
        }
        let wrapped = repaired(&format!("{{v:{text}}}"))?;
        let value = wrapped.strip_prefix("{\"v\":")?.strip_suffix('}')?;
        serde_json::from_str::<Value>(value).is_ok().then(|| value.to_owned())
    }
}

impl Step {
    /// The schema of what it leads to, or `None` if `schema` allows no such container.
    fn inside<'a>(&self, schema: &'a Value) -> Option<&'a Value> {
        let mut types = Types::default();
        types.add(schema);
        let unless = |keyword: &str, inner: &'a Value| if schema.get(keyword).is_some() { &Value::Null } else { inner };
        match self {
            Self::Key(key) if types.object => {
                Some(schema["properties"].get(key).unwrap_or_else(|| unless("patternProperties", &schema["additionalProperties"])))
            }
            Self::Item if types.array => Some(unless("prefixItems", &schema["items"])),
            _ => None,
        }
    }
}

/// The schemas behind the references and alternatives of `todo`, and whether an `allOf` may restrict them further. `None` if that
/// takes more than the `visits` that are left.
fn alternatives<'a>(root: &'a Value, mut todo: Vec<&'a Value>, visits: &mut usize) -> Option<(Vec<&'a Value>, bool)> {
    let (mut found, mut restricted) = (Vec::new(), false);
    while let Some(schema) = todo.pop() {
        *visits = visits.checked_sub(cost(schema))?;
        let list = |key: &str| schema[key].as_array().filter(|_| schema["type"].is_null());
        if let Some(target) = referred(root, schema) {
            todo.push(target);
        } else if let Some(branches) = list("anyOf").or_else(|| list("oneOf")) {
            todo.extend(branches.iter().take(VISITS_MAX));
        } else if let Some(first) = list("allOf").and_then(|all| all.first()) {
            restricted = true;
            todo.push(first);
        } else {
            found.push(schema);
        }
    }
    Some((found, restricted))
}

/// A schema whose types take long to read counts as several visits. Otherwise a request could make every value of an answer slow.
fn cost(schema: &Value) -> usize {
    const PER_VISIT: usize = 64;
    let bytes = |text: &Value| text.as_str().map_or(0, str::len);
    let types = match &schema["type"] {
        Value::Array(names) if names.len() > PER_VISIT => return usize::MAX,
        Value::Array(names) => names.iter().map(|name| 1 + bytes(name)).sum(),
        Value::String(name) => name.len(),
        _ => values(schema).map_or(0, <[Value]>::len),
    };
    1 + (types + bytes(&schema["$ref"])) / PER_VISIT
}

fn takes_any_string(types: &Types, schema: &Value) -> bool {
    let plain = |schema: &Value| ["enum", "const", "minLength", "maxLength", "$ref"].iter().all(|key| schema.get(key).is_none());
    types.string && !types.restricted && plain(schema) && branches(schema).into_iter().all(plain)
}

fn branches(schema: &Value) -> Vec<&Value> {
    ["anyOf", "oneOf"].iter().filter_map(|key| schema[key].as_array()).flatten().collect()
}

pub(super) fn values(schema: &Value) -> Option<&[Value]> {
    schema["enum"].as_array().map(Vec::as_slice).or_else(|| schema.get("const").map(std::slice::from_ref))
}

/// Follows local references.
fn resolve<'a>(root: &'a Value, mut schema: &'a Value) -> &'a Value {
    for _ in 0..STEPS_MAX {
        match referred(root, schema) {
            Some(target) => schema = target,
            None => break,
        }
    }
    schema
}

fn referred<'a>(root: &'a Value, schema: &Value) -> Option<&'a Value> {
    super::schema::resolve(root, schema["$ref"].as_str()?)
}
