//! Reads JSON schemas. `references` makes each `$ref` a pointer, `branches` finds the schemas that apply to a value, and `pattern` and
//! `formats` the strings that they allow. `grammar/values.rs` writes the grammar.

pub(super) mod branches;
pub(super) mod formats;
pub(super) mod pattern;
pub(super) mod references;

use percent_encoding::percent_decode_str;
use serde_json::Value;

/// Deepest nesting of a schema, counted in JSON objects and arrays.
pub(super) const SCHEMA_DEPTH_MAX: usize = 64;

/// What a local `$ref` names. Generators write it with or without percent-encoding.
pub(super) fn resolve<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    let pointer = reference.strip_prefix('#')?;
    root.pointer(&percent_decode_str(pointer).decode_utf8_lossy()).or_else(|| root.pointer(pointer))
}

pub(super) fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// The work that is left for the schemas of one request. A few references can describe exponentially many branches.
#[derive(Clone, Debug)]
pub(super) struct Steps(usize);

impl Default for Steps {
    fn default() -> Self {
        Self(500_000)
    }
}

impl Steps {
    /// A step is about one visit of a schema. Once this has failed, it fails for good.
    pub fn spend(&mut self, steps: usize) -> Result<(), String> {
        self.0 = self.0.saturating_sub(steps);
        if self.0 == 0 { Err("the schema is too complex".into()) } else { Ok(()) }
    }
}
