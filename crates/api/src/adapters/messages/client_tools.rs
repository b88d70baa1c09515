//! Anthropic's tools that the client runs. A request gives only their type, since Anthropic's models know their parameters.

use serde_json::{Value, json};

/// The description and the parameters of a tool of this type.
pub(super) fn definition(kind: &str) -> Option<(&'static str, Value)> {
    let text = |description: &str| json!({"type": "string", "description": description});
    let (description, commands, mut properties): (_, &[&str], _) = match kind {
        "bash_20241022" | "bash_20250124" => {
            let restart = json!({"type": "boolean", "description": "Start a new shell, instead of running a command."});
            let properties = json!({"command": text("The command to run."), "restart": restart});
            return Some(("Runs a command in a bash shell, which keeps its state between calls.", object(properties, &[])));
        }
        "text_editor_20241022" | "text_editor_20250124" => {
            let properties = file_properties("new_str");
            (EDITOR, &["view", "create", "str_replace", "insert", "undo_edit"], properties)
        }
        "text_editor_20250429" => (EDITOR, &["view", "create", "str_replace", "insert"], file_properties("new_str")),
        "text_editor_20250728" => (EDITOR, &["view", "create", "str_replace", "insert"], file_properties("insert_text")),
        "memory_20250818" => {
            let mut properties = file_properties("insert_text");
            properties["old_path"] = text("For rename: the present path.");
            properties["new_path"] = text("For rename: the new path.");
            (MEMORY, &["view", "create", "str_replace", "insert", "delete", "rename"], properties)
        }
        _ => return None,
    };

    properties["command"] = json!({"type": "string", "enum": commands});
    let required: &[&str] = if commands.contains(&"rename") { &["command"] } else { &["command", "path"] };
    Some((description, object(properties, required)))
}

const EDITOR: &str = "Views a file or a directory, creates a file, or edits one.";
const MEMORY: &str = "Keeps notes between conversations, as files under /memories. View that directory before you begin a task.";

/// `inserted` is the parameter that has the text of an insertion.
fn file_properties(inserted: &str) -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    let mut properties = json!({
        "command": null,
        "path": text("The path of the file or directory."),
        "view_range": {"type": "array", "items": {"type": "integer"}, "description": "For view: the first and last line, from 1; -1 is the end."},
        "file_text": text("For create: the file's content."),
        "old_str": text("For str_replace: text that occurs exactly once in the file."),
        "new_str": text("For str_replace: its replacement."),
        "insert_line": {"type": "integer", "description": "For insert: the line after which the text goes; 0 is the beginning."},
    });
    let also = if inserted == "new_str" { "For str_replace: its replacement. " } else { "" };
    properties[inserted] = text(&format!("{also}For insert: the text."));
    properties
}

fn object(properties: Value, required: &[&str]) -> Value {
    json!({"type": "object", "properties": properties, "required": required})
}
