//! Items that releases up to 0.4.0 stored may have fields that those ignored and that are now refused. A client cannot edit a stored
//! item, so its chain goes on without these fields, as it did then.

use memchr::memmem;
use serde_json::Value;

use crate::fields::Object;

/// Quotes inside a JSON string are escaped, so an item's text never has these.
const KEYS: [&[u8]; 2] = [b"\"caller\":", b"\"tools\":"];

/// The JSON of a stored item without such fields. Most items cannot have any, are not parsed, and give `None`.
pub(super) fn without_refused_fields(json: &[u8]) -> Option<Vec<u8>> {
    if !KEYS.iter().any(|key| memmem::find(json, key).is_some()) {
        return None;
    }
    let mut item: Object = serde_json::from_slice(json).ok()?;
    item.shift_remove("caller");
    clean_tools(&mut item);
    serde_json::to_vec(&item).ok()
}

/// `holder` is an item or a namespace.
fn clean_tools(holder: &mut Object) {
    let tools = holder.get_mut("tools").and_then(Value::as_array_mut).into_iter().flatten();
    for tool in tools.filter_map(Value::as_object_mut) {
        tool.retain(|name, value| match name.as_str() {
            "allowed_callers" => false,
            "async" | "defer_loading" => value.is_boolean(),
            _ => true,
        });
        clean_tools(tool);
    }
}
