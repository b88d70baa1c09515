//! Generates a schema together with one of its values, and with a value that just misses it. Neither comes from a grammar.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::{Map, Value, json};

const WORDS: [&str; 16] = [
    "Tromsø",
    "São Paulo",
    "Zürich",
    "北京",
    "مرحبا",
    "😀 ok",
    "𝔘nicode",
    "it's \"so\"",
    "it's",
    r"C:\temp\new",
    "a/b <c> & d",
    "two\nlines\tand a tab",
    "bell\x07 and delete\x7f",
    "3 apples",
    "true story",
    "plain",
];
const KEYS: [&str; 8] = ["city", "city_name", "n", "when", "größe", "名前", "x-ray", "tags"];
/// A format, values of it, and one that is none.
const FORMATS: [(&str, &[&str], &str); 15] = [
    ("date", &["2024-02-29", "1999-12-31"], "2023-02-29"),
    ("time", &["23:59:59Z", "08:00:00.25+05:30"], "24:00:00Z"),
    ("date-time", &["2027-01-02T03:04:05Z", "2000-02-29t23:59:59.123456-08:00"], "2027-01-02"),
    ("duration", &["P3D", "PT1H30S", "PT0.5S", "P1Y2M3DT4H", "P2W"], "PT"),
    ("email", &["a.b+c@example.co.uk", "o'brien@example.com"], "a@@b"),
    ("hostname", &["a-b.example.com", "localhost"], "-a"),
    ("ipv4", &["10.20.0.255"], "10.20.0.256"),
    ("ipv6", &["2001:db8::1", "::", "::ffff:192.0.2.1", "1:2:3:4:5:6:7:8", "fe80::", "1:2:3:4:5:6::8"], "1::2::3"),
    ("uuid", &["0F8FAD5B-D9CB-469F-A165-70867728950E"], "0f8fad5b"),
    (
        "uuid4",
        &["0f8fad5b-d9cb-469f-a165-70867728950e", "0F8FAD5B-D9CB-469F-A165-70867728950E"],
        "0f8fad5b-d9cb-169f-a165-70867728950e",
    ),
    ("uri", &["https://u:p@example.com:8/a%20b?q=1&r='2'#top", "mailto:a@b.c", "http://[::1]/"], "no scheme"),
    ("ipvanyaddress", &["2001:db8::1", "192.0.2.1"], "200.1.1"),
    ("ipv4network", &["10.20.0.0/16"], "10.20.0.0/33"),
    ("ipvanynetwork", &["2001:db8::/32", "10.0.0.0/8"], "/8"),
    ("iri", &["https://no.wikipedia.org/wiki/Tromsø"], "Tromsø"),
];
/// Formats that allow any string, each with a value.
const FREE_FORMATS: [(&str, &str); 3] = [("regex", "^a+$"), ("path", "/tmp/a b"), ("name-of-a-new-kind", "ø")];
/// A pattern, strings in which it finds a match, and one in which it finds none.
const PATTERNS: [(&str, &[&str], &str); 10] = [
    (r"^[^\s]+$", &["Tromsø", "😀", "a\"b\\c/d"], "a b"),
    ("^[A-ZÆØÅ][a-zæøå]+$", &["Ås", "Tromsø"], "Zürich"),
    (r"^\p{L}+(?: \p{L}+)*$", &["São Paulo", "北京", "𝔘nicode"], "R2"),
    (r"^[\u4e00-\u9fff]{2,3}$", &["北京"], "北"),
    (r"^/.*\.rs$", &["/src/größe.rs", "/<a>&'b'.rs"], "src/a.rs"),
    (r"\d{3}", &["ø 123 😀"], "12 3"),
    (r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$", &["+1.50", ".5"], "-."),
    (r"^(?!\.)(?!.*\.\.)[\w'+.-]*[\w+-]@[a-z.]+$", &["o'b.c@example.com"], "a..b@example.com"),
    (r"^(?=.*\d)(?=.*[^\x00-\x7f]).{3,}$", &["på 1"], "pa 1"),
    ("^[😀-🙏]+$", &["😀🙏"], "🚀"),
];
const BOUNDS: [f64; 14] = [0.0, 1.0, -1.0, 0.5, 0.55, -0.25, 1e-5, 2.5e-7, 99.9, 100.0, -273.15, 1e6, 1.5e16, 1e22];
const FRACTIONS: [f64; 17] =
    [0.0, 0.5, 0.05, 1.0, -1.0, 0.549, 1e-7, -3e-5, 2.5e-7, 12.0, 99.95, 1234.5, -273.15, -1e9, 1e16, 6.022e23, 5e-300];

#[derive(Clone, Debug)]
pub struct Case {
    pub schema: Value,
    pub value: Value,
    pub invalid: Option<Value>,
}

pub struct Generator {
    pub random: StdRng,
    /// The `$defs` of the schema that is being made.
    definitions: Map<String, Value>,
    /// Objects have their keys in any order.
    shuffles: bool,
}

fn case(schema: Value, value: impl Into<Value>, invalid: impl Into<Value>) -> Case {
    Case { schema, value: value.into(), invalid: Some(invalid.into()) }
}

impl Generator {
    pub fn new(random: StdRng, shuffles: bool) -> Self {
        Self { random, definitions: Map::new(), shuffles }
    }

    /// The arguments of a tool, or an answer.
    pub fn root(&mut self) -> Case {
        let mut root = match self.random.random_range(0..8) {
            0 => self.dictionary(0),
            1 => self.combined_objects(0),
            2 => {
                let object = self.object(0);
                self.referred(object)
            }
            _ => self.object(0),
        };
        root.schema["$defs"] = std::mem::take(&mut self.definitions).into();
        root
    }

    fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        options.choose(&mut self.random).unwrap().clone()
    }

    fn value(&mut self, depth: usize) -> Case {
        match self.random.random_range(0..if depth < 3 { 16 } else { 9 }) {
            0 => self.text(),
            1 => self.formatted(),
            2 => self.patterned(),
            3 => self.listed(),
            4 => self.integer(),
            5 | 6 => self.number(),
            7 => case(json!({"type": "boolean"}), self.random.random_bool(0.5), 2),
            8 => self.multiple(),
            9 | 10 => self.union(depth),
            11 => self.array(depth),
            12 => self.object(depth),
            13 => self.dictionary(depth),
            14 => self.combined_objects(depth),
            _ => self.free_or_recursive(depth),
        }
    }

    fn text(&mut self) -> Case {
        let word = self.pick(&WORDS);
        let length = word.chars().count();
        match self.random.random_range(0..3) {
            0 => case(json!({"type": "string", "minLength": length, "maxLength": length}), word, format!("{word}ø")),
            1 => case(json!({"type": "string", "minLength": length}), word, word.chars().skip(1).collect::<String>()),
            _ => case(json!({"type": "string"}), word, 1),
        }
    }

    fn formatted(&mut self) -> Case {
        if self.random.random_bool(0.15) {
            let (format, value) = self.pick(&FREE_FORMATS);
            return case(json!({"type": "string", "format": format}), value, 1);
        }
        let (format, values, invalid) = self.pick(&FORMATS);
        case(json!({"type": "string", "format": format}), self.pick(values), invalid)
    }

    fn patterned(&mut self) -> Case {
        let (pattern, values, invalid) = self.pick(&PATTERNS);
        let value = self.pick(values);
        let mut schema = json!({"type": "string", "pattern": pattern});
        if self.random.random_bool(0.3) {
            schema["maxLength"] = value.chars().count().into();
        }
        case(schema, value, invalid)
    }

    fn listed(&mut self) -> Case {
        let mut values: Vec<Value> = WORDS.sample(&mut self.random, 4).map(|word| json!(word)).collect();
        let invalid = values.remove(0);
        if self.random.random_bool(0.4) {
            values.extend([json!(null), json!(7), json!(2.5e-7), json!(0.5), json!(["ø", 1]), json!({"ø": true})]);
        }
        let value = self.pick(&values);
        let schema = match self.random.random_range(0..3) {
            0 => json!({"const": value}),
            1 => json!({"oneOf": values.iter().map(|value| json!({"const": value, "title": "An option"})).collect::<Value>()}),
            _ => json!({"enum": values}),
        };
        case(schema, value, invalid)
    }

    fn integer(&mut self) -> Case {
        let value: i64 = self.pick(&[0, 1, -1, 9, 10, -99, 100, 65_535, 1_700_000_000, 9_007_199_254_740_991]);
        let (below, above) = (self.pick(&[0, 1, 9, 1000]), self.pick(&[0, 1, 90]));
        match self.random.random_range(0..4) {
            0 => case(json!({"type": "integer"}), value, 0.5),
            1 => case(json!({"type": "integer", "exclusiveMinimum": value - 1}), value, value - 1),
            2 => case(json!({"type": "integer", "minimum": value - below, "maximum": value + above}), value, value + above + 1),
            _ => case(json!({"type": "integer", "minimum": value - below, "maximum": value + above}), value, value - below - 1),
        }
    }

    fn number(&mut self) -> Case {
        let value = self.pick(&FRACTIONS);
        let mut schema = json!({"type": "number"});
        let mut invalid = json!("1");
        for bound in [self.pick(&BOUNDS), self.pick(&BOUNDS), value] {
            let is_exclusive = bound != value && self.random.random_bool(0.5);
            let keywords = if bound <= value { ["minimum", "exclusiveMinimum"] } else { ["maximum", "exclusiveMaximum"] };
            if self.random.random_bool(0.6) {
                schema[keywords[usize::from(is_exclusive)]] = bound.into();
                let beyond = if bound <= value { bound.next_down() } else { bound.next_up() };
                invalid = if is_exclusive { bound } else { beyond }.into();
            }
        }
        case(schema, value, invalid)
    }

    fn multiple(&mut self) -> Case {
        let (kind, divisor, value, invalid) = self.pick(&[
            ("number", json!(0.01), json!(19.9), json!(19.999)),
            ("number", json!(0.25), json!(-1.75), json!(1.2)),
            ("number", json!(0.5), json!(2.0), json!(2.25)),
            ("number", json!(1e-6), json!(3.5e-5), json!(1e-7)),
            ("integer", json!(15), json!(-45), json!(50)),
        ]);
        case(json!({"type": kind, "multipleOf": divisor}), value, invalid)
    }

    fn union(&mut self, depth: usize) -> Case {
        let own = self.value(depth + 1);
        if self.random.random_bool(0.3) {
            let value = if self.random.random_bool(0.3) { Value::Null } else { own.value };
            let invalid = own.invalid.filter(|invalid| !invalid.is_null());
            return Case { schema: json!({"anyOf": [own.schema, {"type": "null"}]}), value, invalid };
        }
        let mut branches = vec![own.schema, self.value(depth + 1).schema];
        branches.shuffle(&mut self.random);
        Case { schema: json!({"anyOf": branches}), value: own.value, invalid: None }
    }

    fn array(&mut self, depth: usize) -> Case {
        let item = self.value(depth + 1);
        if self.random.random_bool(0.3) {
            let last = self.value(depth + 1);
            let schema = json!({"type": "array", "prefixItems": [item.schema, last.schema], "minItems": 1, "items": false});
            return case(schema, json!([item.value, last.value]), json!([item.value, last.value, last.value]));
        }
        let count = self.random.random_range(0..3);
        let mut schema = json!({"type": "array", "items": item.schema});
        let mut invalid = item.invalid.map(|invalid| json!([item.value, invalid]));
        if self.random.random_bool(0.5) {
            schema["minItems"] = count.into();
            schema["maxItems"] = (count + 1).into();
            invalid = Some(vec![item.value.clone(); count + 2].into());
        }
        Case { schema, value: vec![item.value; count].into(), invalid }
    }

    fn object(&mut self, depth: usize) -> Case {
        let count = self.random.random_range(1..=3);
        let keys: Vec<&str> = KEYS.sample(&mut self.random, count).copied().collect();
        self.object_of(&keys, depth)
    }

    fn object_of(&mut self, keys: &[&str], depth: usize) -> Case {
        let mut schema = json!({"type": "object", "properties": {}, "required": []});
        let mut fields = Vec::new();
        let mut wrong = None;
        for key in keys {
            let mut field = self.value(depth + 1);
            if self.random.random_bool(0.15) {
                field = self.referred(field);
            }
            schema["properties"][key] = field.schema;
            let is_required = self.random.random_bool(0.5);
            schema["required"].as_array_mut().unwrap().extend(is_required.then(|| json!(key)));
            if is_required || self.random.random_bool(0.7) {
                fields.push(((*key).to_owned(), field.value));
                wrong = field.invalid.map(|invalid| (key, invalid)).or(wrong);
            }
        }
        if self.shuffles {
            fields.shuffle(&mut self.random);
        }

        let value = Value::Object(fields.into_iter().collect());
        let invalid = wrong.map(|(key, invalid)| {
            let mut changed = value.clone();
            changed[key] = invalid;
            changed
        });
        Case { schema, value, invalid }
    }

    fn dictionary(&mut self, depth: usize) -> Case {
        let entry = self.value(depth + 1);
        // An argument's name is an identifier.
        let key = if depth == 0 { "other" } else { self.pick(&["Tromsø", "北京", "other"]) };
        let value = json!({key: entry.value});
        let schema = match self.random.random_range(0..4) {
            0 => json!({"type": "object", "patternProperties": {"^[^n]+$": entry.schema}, "additionalProperties": false}),
            1 => json!({"type": "object", "propertyNames": {"pattern": "^[^n]"}, "additionalProperties": entry.schema}),
            2 => {
                json!({"type": "object", "properties": {"n": {"type": "null"}}, "additionalProperties": entry.schema, "minProperties": 1})
            }
            _ => json!({"type": "object", "additionalProperties": entry.schema}),
        };
        Case { schema, value, invalid: entry.invalid.map(|invalid| json!({key: invalid})) }
    }

    /// Inheritance, or a union with a discriminator.
    fn combined_objects(&mut self, depth: usize) -> Case {
        let (own, other) = (self.object_of(&KEYS[..2], depth + 1), self.object_of(&KEYS[2..4], depth + 1));
        let joined = |first: &Value, second: &Value| -> Value {
            first.as_object().unwrap().clone().into_iter().chain(second.as_object().unwrap().clone()).collect::<Map<_, _>>().into()
        };
        if self.random.random_bool(0.5) {
            let invalid = own.invalid.as_ref().map(|invalid| joined(invalid, &other.value));
            let value = joined(&own.value, &other.value);
            return Case { schema: json!({"allOf": [self.referred(own).schema, other.schema]}), value, invalid };
        }

        let value = joined(&own.value, &json!({"kind": "første"}));
        let invalid = joined(&own.value, &json!({"kind": "third"}));
        let options = [(own, "første"), (other, "second")].map(|(mut option, kind)| {
            option.schema["properties"]["kind"] = json!({"const": kind});
            option.schema["required"].as_array_mut().unwrap().push("kind".into());
            self.referred(option).schema
        });
        case(json!({"oneOf": options}), value, invalid)
    }

    fn free_or_recursive(&mut self, depth: usize) -> Case {
        let leaf = self.value(depth + 1);
        if self.random.random_bool(0.5) {
            return Case { schema: json!({}), value: json!({"ø": [leaf.value]}), invalid: None };
        }
        let name = format!("Tree {}", self.definitions.len());
        let reference = json!({"$ref": format!("#/$defs/{name}")});
        let tree = json!({"type": "object", "properties": {"leaf": leaf.schema, "kids": {"type": "array", "items": reference}}});
        self.definitions.insert(name, tree);
        let grown = |leaf: Value| json!({"kids": [{"kids": [{"leaf": leaf}, {}]}]});
        Case { schema: reference, value: grown(leaf.value), invalid: leaf.invalid.map(grown) }
    }

    fn referred(&mut self, case: Case) -> Case {
        let name = format!("Part{}", self.definitions.len());
        self.definitions.insert(name.clone(), case.schema);
        Case { schema: json!({"$ref": format!("#/$defs/{name}")}), ..case }
    }
}
