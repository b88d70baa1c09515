//! Rewrites keywords that pydantic generates and llguidance refuses. The result allows only instances of the original schema.

use serde_json::{Map, Value, json};

use super::{needs_backtracking, resolve};

/// The formats that llguidance enforces.
const FORMATS: [&str; 10] = ["date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri"];
/// Bytes that listing keys may add to one schema. Nested dictionaries would otherwise grow exponentially.
const ADDED_BYTES_MAX: usize = 256 << 10;

pub(super) struct Narrower<'a> {
    root: &'a Value,
    added_bytes: usize,
}

impl<'a> Narrower<'a> {
    pub(super) const fn new(root: &'a Value) -> Self {
        Self { root, added_bytes: 0 }
    }

    /// Rewrites one schema, but not those inside it.
    pub(super) fn apply(&mut self, node: &mut Value) {
        let Some(fields) = node.as_object_mut() else { return };
        drop_unsupported_branches(fields);
        replace_format(fields);
        if let Some(properties) = self.named_properties(fields) {
            fields.shift_remove("propertyNames");
            fields.insert("properties".into(), properties.into());
            fields.insert("additionalProperties".into(), false.into());
        }
    }

    /// The optional properties of a dictionary whose `propertyNames` lists its keys.
    fn named_properties(&mut self, fields: &Map<String, Value>) -> Option<Map<String, Value>> {
        if self.added_bytes > ADDED_BYTES_MAX || fields.contains_key("properties") || fields.contains_key("patternProperties") {
            return None;
        }
        let names = fields.get("propertyNames")?;
        let names = names["$ref"].as_str().map_or(Some(names), |reference| resolve(self.root, reference))?;
        let names = names["enum"].as_array().map_or(std::slice::from_ref(&names["const"]), Vec::as_slice);

        let values = fields.get("additionalProperties").cloned().unwrap_or(json!({}));
        let value_bytes = values.to_string().len();
        let mut properties = Map::new();
        for name in names {
            let name = name.as_str()?;
            self.added_bytes += name.len() + value_bytes;
            if self.added_bytes > ADDED_BYTES_MAX {
                return None;
            }
            properties.insert(name.to_owned(), values.clone());
        }
        Some(properties)
    }
}

/// Leaves out the branches of `anyOf` whose pattern needs backtracking, if another allows more than null. A `Decimal` is then a number.
fn drop_unsupported_branches(fields: &mut Map<String, Value>) {
    let Some(Value::Array(branches)) = fields.get_mut("anyOf") else { return };
    let is_supported = |branch: &Value| !branch["pattern"].as_str().is_some_and(needs_backtracking);
    if branches.iter().any(|branch| is_supported(branch) && branch["type"] != "null") {
        branches.retain(is_supported);
    }
}

/// Replaces an unknown format by a narrower one. Where there is none, it is only an annotation, as JSON Schema has it.
fn replace_format(fields: &mut Map<String, Value>) {
    let Some(format) = fields.get("format").and_then(Value::as_str).filter(|format| !FORMATS.contains(format)) else { return };
    let uuid_version = format.strip_prefix("uuid").and_then(|version| version.parse::<u8>().ok()).filter(|version| *version <= 8);
    let narrower = match format {
        "uri-reference" | "iri" | "iri-reference" | "multi-host-uri" => Some("uri"),
        "idn-email" | "name-email" => Some("email"),
        "idn-hostname" => Some("hostname"),
        "ipvanyaddress" | "ipvanyinterface" | "ipvanynetwork" | "ipv4interface" | "ipv4network" => Some("ipv4"),
        "ipv6interface" | "ipv6network" => Some("ipv6"),
        _ => uuid_version.map(|_| "uuid"),
    };

    match narrower {
        Some(narrower) => fields.insert("format".into(), narrower.into()),
        None => fields.shift_remove("format"),
    };
    if let Some(version) = uuid_version {
        fields.entry("pattern").or_insert(format!("^[0-9a-f-]{{14}}{version}[0-9a-f-]{{4}}[89ab][0-9a-f-]{{16}}$").into());
    }
}
