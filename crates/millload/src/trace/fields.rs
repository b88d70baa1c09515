//! The fields of a JSON line that describe a request's time and usage.
//!
//! All other fields are skipped without being decoded. A log's text may be large, deeply nested, or cut inside a surrogate pair.

use std::collections::HashSet;
use std::fmt;
use std::sync::LazyLock;

use anyhow::{Context, Result};
use millrace_files::json::Lenient;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::time_unit;
use crate::usage::{
    CACHED, CACHED_INPUT, CONVERSATION, DURATION_MS, Details, Id, MESSAGE_ID, MODEL, OTHER_ID, SUBAGENT, is_not_available,
};

/// Where a line may have a response: as itself, or in a field.
const RESPONSES: [&str; 4] = ["", "response", "message", "response.body"];
const CREATED: [&str; 2] = ["created", "created_at"];
/// The fields that are kept, beside those that the lists of names mention.
const KEPT: [&str; 11] = [
    "timestamp",
    "input_length",
    "output_length",
    "usage",
    "prompt_tokens",
    "completion_tokens",
    "input_tokens",
    "output_tokens",
    "type",
    "num_turns",
    "parent_chat_id",
];

/// A JSON object with only the fields that are read.
pub(super) struct Fields(Value);

impl Fields {
    /// The value at a path such as `message.id`. Null and the empty string count as absent.
    fn get(&self, path: &str) -> Option<&Value> {
        let value = path.split('.').filter(|name| !name.is_empty()).try_fold(&self.0, |value, name| value.get(name))?;
        (!value.is_null() && value != "").then_some(value)
    }

    /// Whether the line has this field, even as null.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some()
    }

    fn responses(&self) -> impl Iterator<Item = &Value> {
        RESPONSES.into_iter().filter_map(|path| self.get(path))
    }

    /// Whether the line is one of an agent's other records, such as a user's message or a summary.
    pub(super) fn is_other_record(&self) -> bool {
        let has_usage = self.responses().any(|response| response.get("usage").is_some());
        let has_counts = ["input_length", "prompt_tokens", "input_tokens"].into_iter().any(|name| self.has(name));
        match self.0["type"].as_str() {
            None | Some("assistant" | "error") => false,
            // Claude Code's last line sums the usage of all others.
            Some("result") if self.has("num_turns") => true,
            Some(_) => !has_usage && !has_counts,
        }
    }

    /// The path and the value of a count in the line itself, or in the `usage` of its response.
    fn find_count(&self, name: &str) -> Option<(String, &Value)> {
        let in_usage = RESPONSES.into_iter().map(|response| format!("{response}.usage.{name}"));
        std::iter::once(name.to_owned()).chain(in_usage).find_map(|path| self.get(&path).map(|value| (path, value)))
    }

    fn count(&self, name: &str) -> Result<Option<u64>> {
        let Some((path, value)) = self.find_count(name) else { return Ok(None) };
        whole_number(value).map(Some).with_context(|| path.trim_start_matches('.').to_owned())
    }

    fn first_count(&self, names: &[&str]) -> Result<Option<u64>> {
        names.iter().find_map(|name| self.count(name).transpose()).transpose()
    }

    pub(super) fn prompt_tokens(&self) -> Result<Option<u64>> {
        if let Some(tokens) = self.count("prompt_tokens")? {
            return Ok(Some(tokens));
        }
        let Some(mut tokens) = self.count("input_tokens")? else { return Ok(None) };
        for name in CACHED_INPUT {
            if !self.find_count(name).and_then(|(_, value)| value.as_str()).is_some_and(is_not_available) {
                tokens = tokens.saturating_add(self.count(name)?.unwrap_or(0));
            }
        }
        Ok(Some(tokens))
    }

    pub(super) fn output_tokens(&self) -> Result<Option<u64>> {
        self.first_count(&["completion_tokens", "output_tokens"])
    }

    /// The time of the line, or else of its response. It is in milliseconds if the line shows its unit, and otherwise as written.
    pub(super) fn time(&self) -> Result<f64> {
        // Qwen-Bailian's traces count seconds.
        let timestamp = ("timestamp", self.has("parent_chat_id").then_some(1.0));
        let named = time_unit::NAMED.map(|(name, unit)| (name, Some(unit)));
        for response in self.responses() {
            for (name, unit) in [timestamp].into_iter().chain(named).chain(CREATED.map(|name| (name, None))) {
                let Some(value) = response.get(name).filter(|value| !value.is_null()) else { continue };
                let Ok(Lenient(number)) = Lenient::<f64>::deserialize(value) else {
                    return super::date_ms(value).context(name);
                };
                let is_unix_seconds = CREATED.contains(&name) && time_unit::UNIX_S.contains(&number);
                return Ok(unit.or(is_unix_seconds.then_some(1.0)).map_or(number, |unit| number * (unit * 1e3)));
            }
        }
        anyhow::bail!("missing field `timestamp` or `created`")
    }

    pub(super) fn id(&self) -> Option<Id> {
        self.text(&[MESSAGE_ID]).map(Id::Message).or_else(|| self.text(&OTHER_ID).map(Id::Other))
    }

    pub(super) fn details(&self) -> Details {
        let duration = DURATION_MS.iter().find_map(|name| Lenient::<f64>::deserialize(self.get(name)?).ok());
        let duration_ms = duration.map(|Lenient(ms)| ms).filter(|ms| *ms >= 0.0);
        Details {
            // A trace has one line for each request, whatever its ids.
            id: if self.has("input_length") { None } else { self.id() },
            cached_tokens: CACHED.iter().find_map(|name| self.count(name).ok().flatten()),
            has_unknown_cached_tokens: CACHED.iter().chain(&CACHED_INPUT).any(|name| self.count(name).is_err()),
            conversation: self.text(&CONVERSATION),
            subagent: self.text(&SUBAGENT),
            model: self.text(&MODEL),
            duration_ms,
            has_unknown_duration: duration_ms.is_none()
                && DURATION_MS.iter().filter_map(|name| self.get(name)).any(|ms| !ms.is_null()),
            ..Details::default()
        }
    }

    fn text(&self, paths: &[&str]) -> Option<String> {
        let mut values = paths.iter().filter_map(|path| self.get(path));
        values.find(|value| value.is_string() || value.is_number()).map(Value::to_string)
    }
}

fn whole_number(value: &Value) -> Result<u64> {
    let number = Lenient::deserialize(value).ok().map(|Lenient(number)| number);
    number.with_context(|| format!("expected a whole number of tokens, found {:.40}", value.to_string()))
}

fn is_kept(name: &str) -> bool {
    static NAMES: LazyLock<HashSet<&str>> = LazyLock::new(|| {
        let lists: [&[&str]; 10] =
            [&KEPT, &DURATION_MS, &SUBAGENT, &RESPONSES, &CREATED, &CACHED, &CACHED_INPUT, &OTHER_ID, &CONVERSATION, &MODEL];
        let paths = lists.into_iter().flatten().copied().chain(time_unit::NAMED.map(|(name, _)| name));
        paths.flat_map(|path| path.split('.')).collect()
    });
    NAMES.contains(name)
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Pruner).map(Self)
    }
}

/// The value of a kept field. Its objects have only kept fields too, and its arrays are emptied.
struct Pruned(Value);

impl<'de> Deserialize<'de> for Pruned {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Pruner).map(Self)
    }
}

struct Pruner;

impl<'de> Visitor<'de> for Pruner {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object with timestamp, input_length, output_length and hash_ids, or with an API's usage")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            if is_kept(&name) {
                kept.insert(name, map.next_value::<Pruned>()?.0);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(kept.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Value, A::Error> {
        IgnoredAny.visit_seq(items)?;
        Ok(Value::Array(Vec::new()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(flag.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}
