//! Random tools of the kinds that MCP servers publish, each with a valid call.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

/// The least size of a long value.
pub const LONG_BYTES: usize = 400;

const WORDS: [&str; 14] = [
    "tide",
    "tables",
    "for",
    "Tromsø",
    "in",
    "March",
    "<b>",
    "\"high\"",
    "water",
    "if (a < b) {\n",
    "}\n",
    "C:\\tmp",
    "null",
    "42",
];
/// `#` stands for a number that makes the key unique.
const ODD_KEYS: [&str; 8] =
    ["filter[name#]", "https://schema.org/name#_", "dc:title#_", "size#(m)", "$top#_", "@odata.type#_", "First Name#_", "-i#_"];
const FORMATS: [(&str, &str); 6] = [
    ("date", "2027-03-01"),
    ("date-time", "2027-03-01T06:30:00Z"),
    ("email", "pilot@example.com"),
    ("uri", "https://example.com/tides?at=1"),
    ("uuid", "0b0e7a52-3c1d-4f6a-9d27-5e8b1c4a7f30"),
    ("ipv4", "192.0.2.7"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Scalar,
    BoundedString,
    FormattedString,
    FreeObject,
    OddKeys,
    Objects,
    Reference,
    Optional,
    Union,
    Recursive,
    LongArray,
    LongOptionalString,
}

/// The first four have no other schemas inside, and the last two are long.
pub const KINDS: [Kind; 12] = [
    Kind::Scalar,
    Kind::BoundedString,
    Kind::FormattedString,
    Kind::FreeObject,
    Kind::OddKeys,
    Kind::Objects,
    Kind::Reference,
    Kind::Optional,
    Kind::Union,
    Kind::Recursive,
    Kind::LongArray,
    Kind::LongOptionalString,
];

/// A schema, and a value that satisfies it.
pub struct Sample {
    pub schema: Value,
    pub value: Value,
}

pub struct Generator<'a> {
    random: &'a mut StdRng,
    definitions: Map<String, Value>,
    /// The names of all properties. None is a part of another.
    names: Vec<String>,
}

impl<'a> Generator<'a> {
    /// The arguments of a tool with one of each kind, and the names of its properties at all depths.
    pub fn arguments(kinds: &[Kind], random: &'a mut StdRng) -> (Sample, Vec<String>) {
        let mut generator = Self { random, definitions: Map::new(), names: Vec::new() };
        let mut arguments = generator.object(kinds, 0);
        if !generator.definitions.is_empty() {
            arguments.schema["$defs"] = generator.definitions.into();
        }
        (arguments, generator.names)
    }

    fn sample(&mut self, kind: Kind, depth: usize) -> Sample {
        match kind {
            Kind::Scalar => self.scalar(),
            Kind::BoundedString => {
                let max = *[100, 400, 2000, 10_000, 65_536].choose(self.random).unwrap();
                Sample { schema: json!({"type": "string", "maxLength": max}), value: self.text(20) }
            }
            Kind::FormattedString => {
                let (format, value) = FORMATS.choose(self.random).unwrap();
                Sample { schema: json!({"type": "string", "format": format}), value: json!(value) }
            }
            Kind::FreeObject => {
                let key = ODD_KEYS.choose(self.random).unwrap().replace('#', "");
                Sample { schema: json!({"type": "object"}), value: json!({key: self.text(5)}) }
            }
            Kind::OddKeys => self.inner_object(&[Kind::Scalar, Kind::Scalar], depth),
            Kind::Objects => array_of(self.any_object(depth), self.random.random_range(1..3)),
            Kind::Reference => {
                let Sample { schema, value } = self.any_object(depth);
                Sample { schema: self.define(schema), value }
            }
            Kind::Optional => {
                let kind = *[Kind::Reference, Kind::Objects, Kind::OddKeys, Kind::BoundedString].choose(self.random).unwrap();
                let Sample { schema, value } = self.sample(kind, depth);
                Sample { schema: or_null(schema), value: if self.random.random_bool(0.8) { value } else { Value::Null } }
            }
            Kind::Union => {
                let other = self.inner_object(&[Kind::Scalar], depth);
                let Sample { schema, value } = self.any_object(depth);
                Sample { schema: json!({"anyOf": [other.schema, schema]}), value }
            }
            Kind::Recursive => self.tree(),
            Kind::LongArray => {
                let name = self.name(false);
                let schema = json!({"type": "object", "properties": {&name: {"type": "string"}}});
                array_of(Sample { schema, value: json!({name: self.text(LONG_BYTES / 2)}) }, 2)
            }
            Kind::LongOptionalString => Sample { schema: or_null(json!({"type": "string"})), value: self.text(LONG_BYTES) },
        }
    }

    fn scalar(&mut self) -> Sample {
        let (schema, value) = match self.random.random_range(0..4) {
            0 => (json!({"type": "integer"}), json!(self.random.random_range(-99..999))),
            1 => (json!({"type": "boolean"}), json!(self.random.random::<bool>())),
            2 => (json!({"type": "string", "enum": ["ebb", "flood"]}), json!("flood")),
            _ => (json!({"type": "string"}), self.text(5)),
        };
        Sample { schema, value }
    }

    /// An object with a property of any short kind. Deep ones have no further schemas inside.
    fn any_object(&mut self, depth: usize) -> Sample {
        let kinds = if depth < 2 { &KINDS[..10] } else { &KINDS[..4] };
        let kind = *kinds.choose(self.random).unwrap();
        self.inner_object(&[kind], depth)
    }

    fn inner_object(&mut self, kinds: &[Kind], depth: usize) -> Sample {
        self.object(kinds, depth + 1)
    }

    fn object(&mut self, kinds: &[Kind], depth: usize) -> Sample {
        let mut properties = Map::new();
        let mut required = Vec::new();
        let mut value = Map::new();
        for kind in kinds {
            let is_odd = *kind == Kind::OddKeys || *kind == Kind::Scalar && depth > 0 || self.random.random_bool(0.2);
            let name = self.name(is_odd);
            let member = self.sample(*kind, depth);
            if self.random.random() {
                required.push(name.clone());
            }
            properties.insert(name.clone(), member.schema);
            value.insert(name, member.value);
        }
        Sample { schema: json!({"type": "object", "properties": properties, "required": required}), value: value.into() }
    }

    fn tree(&mut self) -> Sample {
        let label = self.name(false);
        let children = self.name(false);
        let itself = json!({"$ref": format!("#/$defs/Model{}", self.definitions.len())});
        let node =
            json!({"type": "object", "properties": {&label: {"type": "integer"}, &children: {"type": "array", "items": itself}}});
        Sample { schema: self.define(node), value: json!({&label: 1, &children: [{&label: 2}]}) }
    }

    /// A reference to `schema`.
    fn define(&mut self, schema: Value) -> Value {
        let name = format!("Model{}", self.definitions.len());
        self.definitions.insert(name.clone(), schema);
        json!({"$ref": format!("#/$defs/{name}")})
    }

    fn name(&mut self, is_odd: bool) -> String {
        let pattern = if is_odd { ODD_KEYS.choose(self.random).unwrap() } else { "field#_" };
        let name = pattern.replace('#', &self.names.len().to_string());
        self.names.push(name.clone());
        name
    }

    /// Words of at least so many bytes.
    fn text(&mut self, bytes: usize) -> Value {
        let mut text = String::new();
        while text.len() < bytes {
            text.extend([WORDS.choose(self.random).unwrap(), " "]);
        }
        (text + "end").into()
    }
}

fn array_of(item: Sample, count: usize) -> Sample {
    Sample { schema: json!({"type": "array", "items": item.schema}), value: vec![item.value; count].into() }
}

fn or_null(schema: Value) -> Value {
    json!({"anyOf": [schema, {"type": "null"}]})
}
