//! Reads a JSON request body field by field. Null counts as absent, unknown fields are ignored, and every error names its field.

use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use crate::error::ApiError;

/// JSON values that a body may hold beside prompts of token ids. A parsed value takes up to 200 bytes, and 2 in the text.
const VALUES_MAX: usize = 1 << 18;
/// What lists, objects and their keys may add to those values for each token of the context.
const STRUCTURE_PER_TOKEN: usize = 32;
/// Objects in one list. A chat has fewer messages than this, even where several items make one.
const OBJECTS_MAX: usize = 4 * millrace_checkpoint::MESSAGES_MAX;
/// A value in a list that has just doubled its capacity.
const VALUE_BYTES: u64 = 2 * size_of::<Value>() as u64;

/// The fields of a JSON object.
pub type Object = Map<String, Value>;

/// Parses a body. `context_max` is the longest context served: it bounds lists, so that a huge one is refused before it is built.
///
/// # Errors
/// The body is not a JSON object, or holds too many values.
pub fn parse(bytes: &[u8], context_max: usize) -> Result<Object, ApiError> {
    // RFC 8259, section 8.1: JSON is UTF-8, and a parser may ignore a byte order mark.
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    check_size(bytes, context_max)?;
    serde_json::from_slice(bytes).map_err(|error| {
        let what = if error.is_data() { "the body does not fit the API" } else { "the body is not valid JSON" };
        let utf8 = str::from_utf8(bytes).is_ok() && !matches!(bytes, [0, ..] | [_, 0, ..]);
        let what = if utf8 { what } else { "the body is not valid JSON (its encoding must be UTF-8)" };
        ApiError { code: "invalid_json", ..ApiError::invalid(None, format!("{what}: {error}")) }
    })
}

/// A list or object that [`check_size`] is in.
#[derive(Default)]
struct Open {
    items: usize,
    objects: usize,
}

/// Counts the separators outside strings, in all and in each open list or object.
fn check_size(bytes: &[u8], context_max: usize) -> Result<(), ApiError> {
    let (list_max, total_max) = (context_max.max(VALUES_MAX), VALUES_MAX + context_max * crate::request::PROMPTS_MAX);
    if bytes.len() <= list_max {
        return Ok(());
    }
    let (mut open, mut total, mut bytes) = (Vec::new(), 0, bytes.iter());
    let structure_max = VALUES_MAX + context_max * STRUCTURE_PER_TOKEN;
    let mut commas = 0;
    while let Some(byte) = bytes.next() {
        commas += usize::from(*byte == b',');
        match byte {
            b'"' => skip_string(&mut bytes),
            // A container costs about as much memory as four numbers.
            b'[' | b'{' => {
                open.last_mut().into_iter().for_each(|outer: &mut Open| outer.objects += usize::from(*byte == b'{'));
                if open.len() == 2 && open[1].objects > OBJECTS_MAX {
                    return Err(ApiError::invalid(
                        None,
                        format!("a list in the body has over {OBJECTS_MAX} objects, which is the limit"),
                    ));
                }
                (_, total) = (open.push(Open::default()), total + 4);
            }
            b']' | b'}' => _ = open.pop(),
            b',' | b':' => (_, total) = (open.last_mut().map(|list| list.items += 1), total + 1),
            _ => continue,
        }
        if open.last().is_some_and(|list| list.items > list_max) {
            let message =
                format!("a list in the body has over {list_max} items; the maximum context length is {context_max} tokens");
            return Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid(None, message) });
        }
        if total > total_max || total - commas > structure_max {
            let limit = if total > total_max { total_max } else { structure_max };
            return Err(ApiError::invalid(None, format!("the body holds too many JSON values; the limit is about {limit}")));
        }
    }
    Ok(millrace_host::check(total as u64 * VALUE_BYTES)?)
}

fn skip_string(bytes: &mut std::slice::Iter<u8>) {
    while let Some(at) = memchr::memchr2(b'"', b'\\', bytes.as_slice()) {
        if bytes.nth(at) == Some(&b'"') {
            return;
        }
        bytes.next();
    }
    // The string does not end.
    *bytes = [].iter();
}

/// A request's object, or one nested in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields<'a> {
    object: &'a Object,
    /// The top-level field that this object is in.
    parent: Option<&'static str>,
}

impl<'a> Fields<'a> {
    pub(crate) fn new(object: &'a Object) -> Self {
        Self { object, parent: None }
    }

    /// `value` as an object inside the top-level field `parent`.
    pub(crate) fn within(parent: &'static str, value: &'a Value) -> Result<Self, ApiError> {
        let object = value.as_object().ok_or_else(|| wrong_type(parent, &format!("each item of {parent}"), "an object"))?;
        Ok(Self { object, parent: Some(parent) })
    }

    pub(crate) fn all(self) -> &'a Object {
        self.object
    }

    pub(crate) fn get(self, name: &str) -> Option<&'a Value> {
        self.object.get(name).filter(|value| !value.is_null())
    }

    fn path(self, name: &str) -> String {
        self.parent.map_or_else(|| name.to_owned(), |parent| format!("{parent}: {name}"))
    }

    /// The field's value is wrong: `problem` continues the sentence that its name begins.
    pub(crate) fn invalid(self, name: &'static str, problem: impl std::fmt::Display) -> ApiError {
        ApiError::invalid(self.parent.unwrap_or(name), format!("{} {problem}", self.path(name)))
    }

    pub(crate) fn unsupported(self, name: &'static str, what: impl std::fmt::Display) -> ApiError {
        ApiError {
            code: "unsupported_parameter",
            ..self.invalid(name, format!("{what} is not supported by this server").trim_start())
        }
    }

    pub(crate) fn typed<T>(
        self,
        name: &'static str,
        expected: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        let wrong = || wrong_type(self.parent.unwrap_or(name), &self.path(name), expected);
        self.get(name).map(|value| read(value).ok_or_else(wrong)).transpose()
    }

    /// The result of another accessor, which must be present.
    pub(crate) fn required<T>(
        self,
        name: &'static str,
        read: impl FnOnce(Self, &'static str) -> Result<Option<T>, ApiError>,
    ) -> Result<T, ApiError> {
        read(self, name)?.ok_or_else(|| self.invalid(name, "is required"))
    }

    pub(crate) fn value(self, name: &'static str) -> Result<Option<&'a Value>, ApiError> {
        self.typed(name, "", Some)
    }

    pub(crate) fn string(self, name: &'static str) -> Result<Option<&'a str>, ApiError> {
        self.typed(name, "a string", Value::as_str)
    }

    pub(crate) fn boolean(self, name: &'static str) -> Result<Option<bool>, ApiError> {
        self.typed(name, "true or false", Value::as_bool)
    }

    /// A boolean that defaults to false.
    pub(crate) fn flag(self, name: &'static str) -> Result<bool, ApiError> {
        Ok(self.boolean(name)?.unwrap_or(false))
    }

    pub(crate) fn integer(self, name: &'static str) -> Result<Option<i64>, ApiError> {
        self.typed(name, "an integer", integer)
    }

    pub(crate) fn integer_in(self, name: &'static str, range: RangeInclusive<i64>) -> Result<Option<i64>, ApiError> {
        self.in_range(name, self.integer(name)?, &range)
    }

    pub(crate) fn number_in(self, name: &'static str, range: RangeInclusive<f64>) -> Result<Option<f64>, ApiError> {
        self.in_range(name, self.typed(name, "a number", Value::as_f64)?, &range)
    }

    fn in_range<T: PartialOrd + std::fmt::Display>(
        self,
        name: &'static str,
        value: Option<T>,
        range: &RangeInclusive<T>,
    ) -> Result<Option<T>, ApiError> {
        match value {
            Some(value) if !range.contains(&value) => {
                Err(self.invalid(name, format!("must be between {} and {}, got {value}", range.start(), range.end())))
            }
            value => Ok(value),
        }
    }

    /// A list that defaults to empty.
    pub(crate) fn list(self, name: &'static str) -> Result<&'a [Value], ApiError> {
        Ok(self.typed(name, "a list", Value::as_array)?.map_or(&[], Vec::as_slice))
    }

    pub(crate) fn strings(self, name: &'static str) -> Result<Option<Vec<String>>, ApiError> {
        self.typed(name, "a list of strings", strings)
    }

    /// OpenAI's `metadata`, within its limits, or null.
    pub(crate) fn metadata(self) -> Result<Value, ApiError> {
        let Some(metadata) = self.object("metadata")? else { return Ok(Value::Null) };
        let is_short = |text: &str, characters| text.chars().count() <= characters;
        let is_valid =
            |(key, value): (&String, &Value)| is_short(key, 64) && value.as_str().is_some_and(|text| is_short(text, 512));
        if metadata.all().len() > 16 || !metadata.all().iter().all(is_valid) {
            return Err(self.invalid("metadata", "may have 16 keys of up to 64 characters, each with a string of up to 512"));
        }
        Ok(metadata.all().clone().into())
    }

    /// For a body that has only the `known` fields.
    pub(crate) fn refuse_others(self, known: &[&str]) -> Result<(), ApiError> {
        let other = self.all().iter().find(|(name, value)| !value.is_null() && !known.contains(&name.as_str()));
        other.map_or(Ok(()), |(name, _)| {
            let error = ApiError::invalid(None, format!("{name:.40} is not supported by this route"));
            Err(ApiError { code: "unsupported_parameter", ..error })
        })
    }

    pub(crate) fn object(self, name: &'static str) -> Result<Option<Self>, ApiError> {
        let parent = self.parent.or(Some(name));
        Ok(self.typed(name, "an object", Value::as_object)?.map(|object| Self { object, parent }))
    }

    /// Refuses each of these fields unless it is absent, false or empty. They would change the answer, so they must not be ignored.
    pub(crate) fn refuse(self, names: &[&'static str]) -> Result<(), ApiError> {
        let has_effect = |value: &Value| !is_off(value);
        names.iter().find(|name| self.get(name).is_some_and(has_effect)).map_or(Ok(()), |name| Err(self.unsupported(name, "")))
    }
}

/// Whether a value is false, an empty string or an empty list.
pub(crate) fn is_off(value: &Value) -> bool {
    match value {
        Value::Bool(on) => !on,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    }
}

fn wrong_type(param: &'static str, path: &str, expected: &str) -> ApiError {
    ApiError {
        code: "invalid_json",
        ..ApiError::invalid(param, format!("the body does not fit the API: {path} must be {expected}"))
    }
}

/// An integer, also when it is written as `4.0`.
pub(crate) fn integer(value: &Value) -> Option<i64> {
    let whole = |number: &f64| number.fract() == 0.0 && number.abs() < 2f64.powi(53);
    value.as_i64().or_else(|| value.as_f64().filter(whole).map(|number| number as i64))
}

pub(crate) fn strings(value: &Value) -> Option<Vec<String>> {
    value.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_ignored_and_other_encodings_are_named() {
        let clean = parse(include_bytes!("../../../tests/data/files/body.clean.json"), 512).unwrap();
        assert_eq!(parse(include_bytes!("../../../tests/data/files/body.bom.json"), 512).unwrap(), clean);
        for body in [&b"\xff\xfe{\0}\0"[..], b"{\0}\0", b"{\"prompt\":\"\xe9\"}"] {
            assert!(parse(body, 512).unwrap_err().message.contains("UTF-8"));
        }
    }

    #[test]
    fn huge_lists_are_refused_before_they_are_built_and_text_is_not_counted() {
        let body = |item: &str, count: usize| format!(r#"{{"prompt": [{}1]}}"#, format!("{item},").repeat(count));
        assert_eq!(parse(body("1", 4 << 20).as_bytes(), 8192).unwrap_err().code, "context_length_exceeded");
        assert!(parse(body("[[],[]]", 100_000).as_bytes(), 8192).unwrap_err().message.contains("too many"));
        assert!(parse(body("1", 500_000).as_bytes(), 1 << 20).is_ok(), "a prompt that fits the context");
        assert!(parse(body(&format!("\"{}\"", r#",\"[{"#.repeat(300_000)), 2).as_bytes(), 512).is_ok());
    }

    #[test]
    fn a_string_ends_at_the_first_quote_that_is_not_escaped() {
        for (text, rest) in [(r#"a",b"#, ",b"), (r#"a\",b",c"#, ",c"), (r#"a\\",b"#, ",b"), ("a,b", ""), ("a\\", "")] {
            let mut bytes = text.as_bytes().iter();
            skip_string(&mut bytes);
            assert_eq!(bytes.as_slice(), rest.as_bytes(), "{text}");
        }
    }

    #[test]
    fn whole_floats_are_integers_and_wrong_types_name_their_field() {
        let object = parse(br#"{"a": 4.0, "b": 4.5, "c": null, "d": {"e": "x"}}"#, 512).unwrap();
        let fields = Fields::new(&object);
        assert_eq!((fields.integer("a").unwrap(), fields.integer("c").unwrap()), (Some(4), None));
        assert_eq!(fields.integer("b").unwrap_err().param.as_deref(), Some("b"));
        let nested = fields.object("d").unwrap().unwrap().flag("e").unwrap_err();
        assert_eq!((nested.param.as_deref(), nested.message.ends_with("d: e must be true or false")), (Some("d"), true));
    }
}
