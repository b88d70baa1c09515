//! The bodies of the routes under `/v1/conversations`.

use serde_json::{Value, json};

use super::stored::Item;
use super::tools::Toolbox;
use crate::error::ApiError;
use crate::fields::{Fields, Object};

/// Items of one request. OpenAI allows 20.
const ITEMS_MAX: usize = 1000;

/// What a request to create or change a conversation gives.
pub struct Change {
    /// An object.
    pub metadata: Value,
    pub items: Vec<Item>,
}

impl Change {
    /// The body may have the `allowed` fields, and must have the `required` one.
    ///
    /// # Errors
    /// Names the field.
    pub fn read(body: &Object, allowed: &[&str], required: Option<&'static str>) -> Result<Self, ApiError> {
        let fields = Fields::new(body);
        fields.refuse_others(allowed)?;
        if let Some(name) = required.filter(|name| !body.contains_key(*name)) {
            return Err(fields.invalid(name, "is required"));
        }

        let given = fields.list("items")?;
        if given.len() > ITEMS_MAX {
            return Err(fields.invalid("items", format!("has {} items; the limit is {ITEMS_MAX}", given.len())));
        }
        let read = |item: &Value| {
            let own = Item::read(Fields::within("items", item)?)?;
            if own.reference.is_some() { Ok(own) } else { check(item).map(|()| own) }
        };
        let metadata = Some(fields.metadata()?).filter(Value::is_object).unwrap_or_else(|| json!({}));
        Ok(Self { metadata, items: given.iter().map(read).collect::<Result<_, _>>()? })
    }
}

/// An item that no prompt can hold would fail every later request of its conversation.
fn check(item: &Value) -> Result<(), ApiError> {
    if item["type"] == crate::adapters::compaction::ITEM {
        return Ok(());
    }

    // The gateway reads images and files, and whether it can depends on the model.
    let mut item = item.clone();
    for name in ["content", "output"] {
        if let Some(Value::Array(parts)) = item.get_mut(name) {
            parts.retain(|part| part["type"] != "input_image" && part["type"] != "input_file");
        }
    }
    super::convert(Fields::within("items", &item)?, &mut Toolbox::read(Fields::new(&Object::new()))?, &mut Vec::new())
}
