//! How much of a tool's schema a template prints, found by rendering small tools.

use serde_json::{Map, Value, json};

/// Keywords of a schema that are also common names of properties. A template that walks schemas may confuse the two.
const KEYWORDS: [&str; 9] = ["default", "description", "enum", "items", "nullable", "properties", "required", "title", "type"];

/// What a template prints of a tool's schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaRendering {
    /// Not even the names of the arguments.
    Nothing,
    /// The keywords that it knows, in a notation of its own. It leaves out the properties with `skipped_names`.
    Partial { skipped_names: Vec<&'static str> },
    /// Every keyword, as JSON has them.
    Whole,
}

impl SchemaRendering {
    /// `render` gives the prompt of a chat with these tools; `None` if the template fails.
    pub(crate) fn probe(render: impl Fn(&[Value]) -> Option<String>) -> Self {
        let prompt_with = |parameters: Value| {
            let function = json!({"name": "offered", "description": "A", "parameters": parameters});
            render(&[json!({"type": "function", "function": function})]).unwrap_or_default()
        };

        // No template knows this keyword, so one that prints it at each level prints them all.
        let inner = json!({"type": "string", "description": "B", "x-probe": "alpha1"});
        let outer = json!({"type": "object", "description": "C", "properties": {"b": inner}, "x-probe": "beta2"});
        let prompt = prompt_with(json!({"type": "object", "properties": {"probe_name": outer}, "x-probe": "gamma3"}));
        if !prompt.contains("probe_name") {
            return Self::Nothing;
        }
        if ["alpha1", "beta2", "gamma3"].iter().all(|mark| prompt.contains(mark)) {
            return Self::Whole;
        }

        let beside_another = |name: Option<&str>| {
            let names = ["a"].into_iter().chain(name);
            let properties: Map<String, Value> = names.map(|name| (name.to_owned(), inner.clone())).collect();
            prompt_with(json!({"type": "object", "properties": properties}))
        };
        // Lengths are compared because a prompt may hold the time.
        let bytes_without = beside_another(None).len();
        let skipped_names = KEYWORDS.into_iter().filter(|name| beside_another(Some(name)).len() == bytes_without).collect();
        Self::Partial { skipped_names }
    }
}
