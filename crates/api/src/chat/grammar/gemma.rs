//! The grammar of arguments in Gemma 4's notation.
//!
//! llguidance's `%json` can write only its numbers and literals, so strings, arrays and objects are made from the schema here. A keyword
//! that this cannot enforce is refused in a strict tool, and ignored in another.

use super::super::constraint::{self, literal};
use super::super::gemma::{self, QUOTE};
use super::super::parameters::{Form, marked_forms, resolve, values};
use super::super::schema;
use super::super::tools::Tool;
use super::arguments::{ANY_ORDER_MAX, Member, keys, required};
use super::{Builder, PROPERTIES_MAX, TEXT, without};
use serde_json::{Value, json};
use std::collections::HashMap;

const SCALAR_TYPES: [&str; 4] = ["number", "integer", "boolean", "null"];
const NUMBER_KEYWORDS: [&str; 5] = ["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"];
/// The other keywords that are enforced for a value of one type.
const TYPE_KEYWORDS: [&str; 10] = [
    "type",
    "minLength",
    "maxLength",
    "pattern",
    "items",
    "minItems",
    "maxItems",
    "properties",
    "required",
    "additionalProperties",
];
/// Keywords that stand for the whole schema.
const COMBINERS: [&str; 4] = ["$ref", "anyOf", "oneOf", "allOf"];
const UNSUPPORTED: &str = "format not if contains uniqueItems prefixItems patternProperties propertyNames minProperties \
    maxProperties dependencies dependentRequired dependentSchemas unevaluatedItems unevaluatedProperties $dynamicRef";
/// No answer is this long, so a larger `maxItems` or `maxLength` is no limit.
const COUNT_MAX: u64 = 1 << 24;
/// The name of the rule for any value.
const ANY: &str = "any_value";
/// A key that the schema does not name, with its colon.
const OTHER_KEY: &str = r"/[0-9A-Za-z_$@\x2f.\-\x{c0}-\x{1fff}\x{3040}-\x{d7ff}][^,{}\[\]()<:=\x00-\x1f]{0,127}:/";

/// The rules of one tool's schema.
struct Rules<'b, 'a, 't> {
    builder: &'b mut Builder<'a>,
    tool: &'t Tool,
    /// The rule of each reference. They may form a cycle or a long chain, so their targets wait in `pending`.
    references: HashMap<&'t str, String>,
    pending: Vec<(String, &'t Value)>,
}

impl Builder<'_> {
    /// The arguments and the marker that ends the call.
    pub(super) fn gemma_arguments(&mut self, tool: &Tool) -> String {
        let mut rules = Rules { builder: self, tool, references: HashMap::new(), pending: Vec::new() };
        let root = resolve(&tool.parameters, &tool.parameters);
        rules.ignore_unsupported(root);
        rules.ignore(root, COMBINERS.into_iter().chain(["enum", "const"]));
        let arguments = rules.object(root, true);
        while let Some((name, target)) = rules.pending.pop() {
            let body = rules.value(target);
            rules.builder.rules.push(format!("{name}: {body}"));
        }
        arguments
    }
}

impl<'t> Rules<'_, '_, 't> {
    fn value(&mut self, schema: &'t Value) -> String {
        self.ignore_unsupported(schema);
        let each = match values(schema) {
            Some(values) => values.iter().map(|value| self.builder.pieces(&[&gemma::write(value)])).collect(),
            None if *schema == false => Vec::new(),
            None if TYPE_KEYWORDS.iter().chain(&NUMBER_KEYWORDS).any(|key| schema.get(key).is_some()) => self.typed(schema),
            None => self.combined(schema),
        };
        if each.is_empty() {
            self.refuse("a schema that no value satisfies");
        }
        self.builder.shared_rule(&each.join(" | "))
    }

    /// The alternatives of a schema that says nothing about a type itself.
    fn combined(&mut self, schema: &'t Value) -> Vec<String> {
        let Some(keyword) = COMBINERS.into_iter().find(|key| schema.get(key).is_some()) else { return vec![self.any()] };
        self.ignore(schema, COMBINERS.into_iter().filter(|other| *other != keyword));
        match (keyword, &schema[keyword]) {
            ("$ref", Value::String(target)) => vec![self.reference(target)],
            (_, Value::Array(branches)) if keyword != "allOf" || branches.len() == 1 => {
                self.ignore(schema, (branches.len() > 1).then_some("oneOf"));
                branches.iter().map(|branch| self.value(branch)).collect()
            }
            _ => {
                self.ignore(schema, [keyword]);
                vec![self.any()]
            }
        }
    }

    fn reference(&mut self, target: &'t str) -> String {
        if let Some(name) = self.references.get(target) {
            return name.clone();
        }
        let Some(schema) = crate::chat::schema::resolve(&self.tool.parameters, target) else {
            self.refuse(&format!("`$ref` to `{target:.128}`, which is not in the schema"));
            return String::new();
        };
        // The comment reserves the number.
        let name = format!("reference_{}", self.builder.rules.len());
        self.builder.rules.push(format!("// {name}"));
        self.references.insert(target, name.clone());
        self.pending.push((name.clone(), schema));
        name
    }

    /// One alternative for each type that the schema allows.
    fn typed(&mut self, schema: &'t Value) -> Vec<String> {
        self.ignore(schema, COMBINERS);
        let allows = |name: &str| match &schema["type"] {
            Value::Array(names) => names.iter().any(|allowed| allowed == name),
            one => one.is_null() || one == name,
        };
        let scalars: Vec<&str> = SCALAR_TYPES.into_iter().filter(|name| allows(name)).collect();
        let each = [
            allows("string").then(|| self.string(schema)),
            allows("array").then(|| self.array(schema)),
            allows("object").then(|| self.object(schema, false)),
            (!scalars.is_empty()).then(|| self.scalar(schema, &scalars)),
        ];
        each.into_iter().flatten().collect()
    }

    fn scalar(&mut self, schema: &Value, types: &[&str]) -> String {
        let mut scalar = json!({"type": types});
        for (key, limit) in NUMBER_KEYWORDS.into_iter().filter_map(|key| Some((key, schema.get(key)?))) {
            scalar[key] = limit.clone();
        }
        self.builder.shared_rule(&schema::expression(&scalar, !self.tool.strict))
    }

    fn string(&mut self, schema: &Value) -> String {
        let (min, max) = (schema["minLength"].as_u64().unwrap_or(0), limit(&schema["maxLength"]));
        let mut text = format!("/(?s:.{})/ & {}", times(min, max), without(QUOTE));
        match schema["pattern"].as_str().and_then(containing) {
            Some(pattern) => text += &format!(" & ({pattern})"),
            None => self.ignore(schema, ["pattern"]),
        }
        let quote = self.builder.pieces(&[QUOTE]);
        match self.builder.special(QUOTE) {
            Some(_) => format!("{quote} {} {quote}", self.builder.shared_terminal(&text)),
            None => self.builder.shared_terminal(&format!("{quote} ({text}) {quote}")),
        }
    }

    fn array(&mut self, schema: &'t Value) -> String {
        self.ignore(schema, schema["items"].is_array().then_some("items"));
        let (min, max) = (schema["minItems"].as_u64().unwrap_or(0), limit(&schema["maxItems"]));
        // With `prefixItems`, `items` describes only the elements after them.
        let item = if schema.get("prefixItems").is_some() { &Value::Null } else { &schema["items"] };
        if max == Some(0) || *item == false {
            return r#""[" "]""#.into();
        }
        let item = self.value(item);
        let more = match max {
            Some(1) => String::new(),
            _ => format!("(\",\" {item}){}", times(min.saturating_sub(1), max.map(|max| max - 1))),
        };
        format!("\"[\" ({item} {more}){} \"]\"", if min == 0 { "?" } else { "" })
    }

    /// The object that `is_root` holds the arguments, and its end is that of the call.
    fn object(&mut self, schema: &'t Value, is_root: bool) -> String {
        let end = self.builder.pieces(if is_root { &["}", gemma::CALL_END] } else { &["}"] });
        let required = required(schema);
        let names: Vec<&str> = keys(schema).filter(|name| schema["properties"][name] != false).collect();
        self.builder.properties_squared += names.len().pow(2);
        if self.builder.properties_squared > PROPERTIES_MAX.pow(2) {
            self.refuse(&format!("so many properties: one object may have {PROPERTIES_MAX}, and several fewer each"));
            return String::new();
        }
        let member = |name: &&str| {
            let value = self.value(schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]));
            let key = self.builder.pieces(&[&gemma::key(name)]);
            let forms = if is_root { marked_forms(&self.tool.parameters, name) } else { Vec::new() };
            let text_max =
                if let Some(Form::Text(_, max)) = forms.first() { Some(max.filter(|max| *max <= COUNT_MAX)) } else { None };
            let markup = text_max.and_then(|max| self.builder.string_with_markup(self.tool, max));
            Member {
                rule: format!("{key} {value}"),
                required: required.contains(name),
                last: markup.map(|markup| format!("{key} {} {markup}", self.builder.special(QUOTE).unwrap_or_default())),
                may_continue: text_max.is_some_and(|max| self.builder.may_continue(max)),
            }
        };
        let members: Vec<Member> = names.iter().map(member).collect();
        if members.len() > ANY_ORDER_MAX {
            // The parser drops the last comma.
            let each = members.iter().map(|member| format!("({} \",\"){} ", member.rule, if member.required { "" } else { "?" }));
            return format!("\"{{\" {}{end}", each.collect::<String>());
        }
        // As in `schema::expression`, an object that names its properties and is silent about others gets no others.
        let other = schema.get("additionalProperties").or(names.is_empty().then_some(&Value::Null));
        match other.filter(|other| **other != false).map(|other| self.other_member(other, &names)) {
            None if members.is_empty() => format!("\"{{\" {end}"),
            Some(other) if members.is_empty() => format!("\"{{\" ({other} (\",\" {other})*)? {end}"),
            other => format!("\"{{\" {}", self.builder.any_order(members, other, ("\",\"", &end))),
        }
    }

    /// A member whose key is none of `names`.
    fn other_member(&mut self, schema: &'t Value, names: &[&str]) -> String {
        let taken = names.iter().map(|name| format!(" & ~({} /\\s*:/)", literal(name)));
        let key = self.builder.shared_terminal(&format!("{OTHER_KEY}{}", taken.collect::<String>()));
        format!("{key} {}", self.value(schema))
    }

    fn any(&mut self) -> String {
        if self.builder.values.insert(ANY.into(), ANY.into()).is_none() {
            let body = self.typed(&Value::Null).join(" | ");
            self.builder.rules.push(format!("{ANY}: {body}"));
        }
        ANY.into()
    }

    fn ignore_unsupported(&mut self, schema: &Value) {
        // The last two demand nothing; Zod writes them.
        let demands = |key: &&str| {
            !(*key == "uniqueItems" && schema[key] == false || *key == "propertyNames" && schema[key] == json!({"type": "string"}))
        };
        self.ignore(schema, UNSUPPORTED.split_whitespace().filter(demands));
    }

    /// These keywords of the schema go unenforced, which a strict tool does not allow.
    fn ignore<'k>(&mut self, schema: &Value, keywords: impl IntoIterator<Item = &'k str>) {
        if let Some(keyword) = keywords.into_iter().find(|key| self.tool.strict && schema.get(key).is_some()) {
            self.refuse(&format!("this use of `{keyword}` in a strict tool"));
        }
    }

    fn refuse(&mut self, what: &str) {
        let name = &self.tool.name;
        self.builder.refusal.get_or_insert_with(|| format!("tool `{name}`: the grammar of Gemma 4's calls cannot enforce {what}"));
    }
}

fn limit(count: &Value) -> Option<u64> {
    count.as_u64().filter(|count| *count <= COUNT_MAX)
}

/// A repetition, in Lark and in regular expressions.
fn times(min: u64, max: Option<u64>) -> String {
    format!("{{{min},{}}}", max.map_or_else(String::new, |max| max.to_string()))
}

/// The texts in which a schema's `pattern` finds a match. `None` if it needs backtracking, or has an anchor elsewhere than at its ends.
fn containing(pattern: &str) -> Option<String> {
    let (before, rest) = pattern.strip_prefix('^').map_or((TEXT, pattern), |rest| ("", rest));
    let (after, rest) = rest.strip_suffix('$').filter(|rest| !rest.ends_with('\\')).map_or((TEXT, rest), |rest| ("", rest));
    let anchored =
        ["\\\\", "\\^", "\\$", "[^"].iter().fold(rest.to_owned(), |rest, plain| rest.replace(plain, "")).contains(['^', '$']);
    let regex = constraint::regex(rest).ok().filter(|_| !anchored && !schema::needs_backtracking(rest))?;
    Some(format!("{before} {regex} {after}"))
}
