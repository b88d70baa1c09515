//! vLLM sets one key of a flag's JSON value with `--flag.key.subkey VALUE`. This joins such words into one `--flag=JSON`.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;

use serde_json::{Map, Value};

use super::line::{Flag, take_value};
use super::{parse_count, vllm};

/// Rewrites `words`, and returns what it refuses. The keys are set in the flag's whole value, if that is given too.
pub(super) fn join(words: &mut VecDeque<OsString>) -> Vec<String> {
    let (mut keys, mut refusals) = (BTreeMap::<String, Vec<(String, String)>>::new(), Vec::new());
    for (flag, value) in extract(words, |flag| flag.key.is_some() || vllm::as_key(&flag.name).is_some()) {
        let (name, outer) = vllm::as_key(&flag.name).map_or((flag.name.as_str(), None), |(name, key)| (name, Some(key)));
        let path = outer.into_iter().chain(flag.key.as_deref()).collect::<Vec<_>>().join(".");
        match value {
            Some(value) => keys.entry(name.into()).or_default().push((path, value)),
            None => refusals.push(format!("--{name}.{path} needs a value")),
        }
    }
    for (name, keys) in keys {
        let whole = extract(words, |flag| flag.name == name).pop().and_then(|(_, value)| value);
        match whole.map_or_else(|| Ok(Map::new()), |text| object(&name, &text)) {
            Ok(mut object) => {
                keys.iter().for_each(|(path, value)| set(&mut object, path, value));
                words.push_back(format!("--{name}={}", Value::Object(object)).into());
            }
            Err(refusal) => refusals.push(refusal),
        }
    }
    refusals
}

/// The value of the flag `name`, which must be a JSON object.
pub(super) fn object(name: &str, text: &str) -> Result<Map<String, Value>, String> {
    match serde_json::from_str(text) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(_) => Err(format!("--{name} needs a JSON object")),
        Err(error) => Err(format!("--{name} needs a JSON object: {error}")),
    }
}

/// Takes some flags out of `words`, with their values.
fn extract(words: &mut VecDeque<OsString>, is_wanted: impl Fn(&Flag) -> bool) -> Vec<(Flag, Option<String>)> {
    let (mut rest, mut found) = (std::mem::take(words), Vec::new());
    while let Some(word) = rest.pop_front() {
        match Flag::of(&word).filter(&is_wanted) {
            Some(mut flag) => {
                let value = flag.inline.take().or_else(|| take_value(&mut rest));
                found.push((flag, value));
            }
            None => words.push_back(word),
        }
    }
    found
}

/// A path that ends in `+` appends to a list.
fn set(object: &mut Map<String, Value>, path: &str, text: &str) {
    if let Some((key, rest)) = path.split_once('.') {
        let mut inner = object.get(key).and_then(Value::as_object).cloned().unwrap_or_default();
        set(&mut inner, rest, text);
        object.insert(key.into(), inner.into());
    } else if let Some(key) = path.strip_suffix('+') {
        let mut list = object.get(key).and_then(Value::as_array).cloned().unwrap_or_default();
        list.extend(text.split(',').map(Value::from));
        object.insert(key.into(), list.into());
    } else {
        object.insert(path.into(), value(text));
    }
}

/// JSON, a count such as `8k`, one of Python's constants, or else text.
fn value(text: &str) -> Value {
    match text {
        "True" => true.into(),
        "False" => false.into(),
        "None" => Value::Null,
        _ => serde_json::from_str(text).unwrap_or_else(|_| parse_count(text).map_or_else(|_| text.into(), Value::from)),
    }
}
