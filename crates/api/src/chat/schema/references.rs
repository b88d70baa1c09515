//! Rewrites each `$ref` as a JSON pointer from the document's root, so that the grammar, the parser and the check of a call agree on
//! its target without knowing of `$id` and `$anchor`.
//!
//! A reference is resolved against the nearest `$id` (JSON Schema 2020-12, section 8.2). Generators often get that wrong, so one that
//! names nothing there may name any schema that it resembles. If it names several, it becomes the list of their pointers.

use std::borrow::Cow;
use std::collections::HashMap;

use reqwest::Url;
use serde_json::Value;

use super::resolve;

/// The base of a document that has no absolute `$id`. Nothing is fetched from it.
const DEFAULT_BASE: &str = "https://schema.invalid/";
/// Keywords that give a schema a name. `id` is draft 4's `$id`.
const ID_KEYWORDS: [&str; 2] = ["$id", "id"];
const ANCHOR_KEYWORDS: [&str; 2] = ["$anchor", "$dynamicAnchor"];
/// Keywords whose values are data, in which `$id` and `$ref` mean nothing.
const DATA_KEYWORDS: [&str; 4] = ["const", "enum", "default", "examples"];
/// Keywords whose values have names as their keys, and no keywords.
const MAP_KEYWORDS: [&str; 6] = ["properties", "patternProperties", "$defs", "definitions", "dependentSchemas", "dependencies"];
/// Bytes of pointers and URIs that may be written or compared for each byte of a document. One long key can be in every pointer.
const WORK_PER_BYTE: usize = 64;

/// The document with references that [`resolve`] can follow. Fails only if that is too much work.
pub(in crate::chat) fn localised(root: &Value) -> Result<Cow<'_, Value>, String> {
    if !has_names(root) {
        return Ok(Cow::Borrowed(root));
    }

    let document = Resource { uri: DEFAULT_BASE.to_owned(), pointer: "#".to_owned() };
    let mut index = Index {
        root,
        resources: vec![document],
        named: HashMap::new(),
        references: Vec::new(),
        work_left: WORK_PER_BYTE * root.to_string().len(),
    };
    index.visit(root, &mut "#".to_owned(), 0)?;

    let mut localised = root.clone();
    for reference in std::mem::take(&mut index.references) {
        let mut targets = index.targets(&reference)?;
        let written = match targets.len() {
            0 => continue,
            1 => Value::from(targets.remove(0)),
            _ => Value::from(targets),
        };
        let place = reference.pointer[1..].replace("%25", "%");
        localised.pointer_mut(&place).expect("the reference was found there")["$ref"] = written;
    }
    Ok(Cow::Owned(localised))
}

/// The root, or a schema with an `$id`.
struct Resource {
    uri: String,
    pointer: String,
}

struct Reference<'s> {
    text: &'s str,
    /// Of the schema that has it.
    pointer: String,
    /// The index of the nearest resource around it.
    resource: usize,
}

/// The names and references of a document. Its pointers are written as in a `$ref`.
struct Index<'s> {
    root: &'s Value,
    resources: Vec<Resource>,
    /// The pointers of the schemas that have a URI, which for an anchor has a fragment.
    named: HashMap<String, Vec<String>>,
    references: Vec<Reference<'s>>,
    work_left: usize,
}

impl<'s> Index<'s> {
    /// Notes the names and references in a schema or a list of schemas, which lies at `pointer` within `resource`.
    fn visit(&mut self, schema: &'s Value, pointer: &mut String, mut resource: usize) -> Result<(), String> {
        let Value::Object(keywords) = schema else {
            for (index, item) in schema.as_array().into_iter().flatten().enumerate() {
                self.visit_under(&index.to_string(), item, pointer, resource)?;
            }
            return Ok(());
        };

        // Before draft 2019, an anchor is the fragment of an `$id`.
        let id = ID_KEYWORDS.iter().find_map(|keyword| schema[keyword].as_str());
        let (address, fragment) = split(id.unwrap_or_default());
        if !address.is_empty() {
            let uri = self.absolute(address, resource)?;
            self.name(uri.clone(), pointer)?;
            resource = self.resources.len();
            self.resources.push(Resource { uri, pointer: pointer.clone() });
        }
        let anchors = ANCHOR_KEYWORDS.iter().filter_map(|keyword| schema[keyword].as_str());
        for anchor in anchors.chain([fragment]).filter(|anchor| is_anchor(anchor)) {
            self.name(format!("{}#{anchor}", self.resources[resource].uri), pointer)?;
        }
        if let Some(text) = schema["$ref"].as_str() {
            self.spend(pointer.len())?;
            self.references.push(Reference { text, pointer: pointer.clone(), resource });
        }

        for (keyword, value) in keywords.iter().filter(|(keyword, _)| !DATA_KEYWORDS.contains(&keyword.as_str())) {
            match value.as_object().filter(|_| MAP_KEYWORDS.contains(&keyword.as_str())) {
                Some(map) => {
                    for (name, inner) in map {
                        self.visit_under(&format!("{keyword}/{}", escaped(name)), inner, pointer, resource)?;
                    }
                }
                None => self.visit_under(&escaped(keyword), value, pointer, resource)?,
            }
        }
        Ok(())
    }

    fn visit_under(&mut self, steps: &str, schema: &'s Value, pointer: &mut String, resource: usize) -> Result<(), String> {
        let length = pointer.len();
        pointer.extend(["/", steps]);
        self.visit(schema, pointer, resource)?;
        pointer.truncate(length);
        Ok(())
    }

    /// Gives a URI to the schema at `pointer`. Generators repeat a schema with its `$id`, and such a copy is no second target.
    fn name(&mut self, uri: String, pointer: &str) -> Result<(), String> {
        let first = self.named.get(&uri).and_then(|pointers| pointers.first());
        let is_copy = first.is_some_and(|first| resolve(self.root, first) == resolve(self.root, pointer));
        self.spend(uri.len() + pointer.len() + first.map_or(0, String::len))?;
        if !is_copy {
            self.named.entry(uri).or_default().push(pointer.to_owned());
        }
        Ok(())
    }

    /// The pointers of the schemas that a reference names.
    fn targets(&mut self, reference: &Reference<'_>) -> Result<Vec<String>, String> {
        let (address, fragment) = split(reference.text);
        let (anchor, path) = if is_anchor(fragment) { (fragment, "") } else { ("", fragment) };

        let exact = if address.is_empty() && anchor.is_empty() {
            vec![self.resources[reference.resource].pointer.clone()]
        } else {
            let mut uri = self.absolute(address, reference.resource)?;
            if !anchor.is_empty() {
                uri.extend(["#", anchor]);
            }
            self.named.get(&uri).cloned().unwrap_or_default()
        };
        let exact = self.within(exact, path)?;
        if !exact.is_empty() {
            return Ok(exact);
        }

        // A bundler may leave a pointer that starts at the root.
        if resolve(self.root, reference.text).is_some() {
            return Ok(vec![reference.text.to_owned()]);
        }
        self.spend(self.named.keys().map(String::len).sum())?;
        let similar = self.named.iter().filter(|(uri, _)| resembles(uri, address, anchor));
        let similar = similar.flat_map(|(_, pointers)| pointers.clone()).collect();
        self.within(similar, path)
    }

    /// The pointers of what `path` leads to from each of `starts`.
    fn within(&mut self, starts: Vec<String>, path: &str) -> Result<Vec<String>, String> {
        let mut found = Vec::new();
        for start in starts {
            let pointer = start + path;
            self.spend(pointer.len())?;
            if resolve(self.root, &pointer).is_some() {
                found.push(pointer);
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// `address` against the URI of `resource` (RFC 3986, section 5.2). It stays as it is where the base has no path, as in a URN.
    fn absolute(&mut self, address: &str, resource: usize) -> Result<String, String> {
        self.spend(self.resources[resource].uri.len() + address.len())?;
        let base = &self.resources[resource].uri;
        if address.is_empty() {
            return Ok(base.clone());
        }
        let joined = Url::parse(base).and_then(|base| base.join(address));
        Ok(joined.map_or_else(|_| address.to_owned(), String::from))
    }

    fn spend(&mut self, bytes: usize) -> Result<(), String> {
        self.work_left = self.work_left.checked_sub(bytes).ok_or("has references that are too complex")?;
        Ok(())
    }
}

fn has_names(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_names),
        Value::Object(fields) => {
            let is_named = ID_KEYWORDS.iter().chain(&ANCHOR_KEYWORDS).any(|keyword| value[keyword].is_string());
            is_named || fields.values().any(has_names)
        }
        _ => false,
    }
}

/// What stands before and after the `#` of a URI.
fn split(uri: &str) -> (&str, &str) {
    uri.split_once('#').unwrap_or((uri, ""))
}

fn is_anchor(fragment: &str) -> bool {
    !fragment.is_empty() && !fragment.starts_with('/')
}

/// Whether a schema's `uri` has this anchor. For a reference without one, whether either address is the end of the other.
fn resembles(uri: &str, address: &str, anchor: &str) -> bool {
    let (own_address, own_anchor) = split(uri);
    if !anchor.is_empty() || !own_anchor.is_empty() {
        return anchor == own_anchor;
    }

    let own_address = own_address.trim_start_matches(DEFAULT_BASE);
    let address = address.trim_start_matches("./").trim_start_matches('/');
    let ends_with = |long: &str, short: &str| long.strip_suffix(short).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'));
    address.is_empty() || ends_with(own_address, address) || ends_with(address, own_address)
}

/// A key as a step of a pointer in a URI (RFC 6901, sections 3 and 6).
fn escaped(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1").replace('%', "%25")
}
