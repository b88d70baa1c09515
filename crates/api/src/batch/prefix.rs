//! A short key by which requests with a common prefix sort next to each other, so that they run while the prefix is cached.

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

/// The fields that make a prompt, in about the order in which templates write them.
const PROMPT_FIELDS: [&str; 8] = ["model", "tools", "system", "instructions", "messages", "input", "prompt", "query"];
/// A shorter prefix is not worth a change of order.
const FIRST_BYTES: usize = 256;

/// A hash for each piece of the prompt. Each piece is a quarter of all before it, so a prompt of a megabyte has 38.
pub(super) fn key(body: &Value) -> Vec<u16> {
    let text: String = PROMPT_FIELDS.iter().filter_map(|name| body.get(name)).map(Value::to_string).collect();
    let pieces = std::iter::successors(Some(0..FIRST_BYTES), |last| Some(last.end..last.end + last.end / 4));
    pieces.map_while(|piece| text.as_bytes().get(piece)).map(|piece| xxh3_64(piece) as u16).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn questions_about_one_document_are_neighbors_behind_a_common_system_prompt() {
        let body = |document: usize, question: usize| {
            let content = format!("{} {}", document.to_string().repeat(4000), question.to_string().repeat(900));
            json!({"max_tokens": question, "messages": [{"role": "user", "content": content}], "system": "s".repeat(9000)})
        };
        let mut lines = Vec::from_iter((0..40).map(|line| (line % 5, line / 5)));
        lines.sort_by_key(|(document, question)| key(&body(*document, *question)));
        assert_eq!(lines.chunk_by(|a, b| a.0 == b.0).count(), 5);
    }
}
