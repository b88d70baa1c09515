//! Keeps user text from acting as a terminal command or a spreadsheet formula.

/// Replaces control characters, line separators and bidirectional overrides with escapes such as `\n` and `\u{1b}`.
#[must_use]
pub fn terminal(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Encodes text as one CSV field (RFC 4180). Text that a spreadsheet would evaluate gets a leading apostrophe.
#[must_use]
pub fn csv_field(text: &str) -> String {
    let formula =
        text.starts_with(['\t', '\r', '\n']) || text.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
    let text = if formula { format!("'{text}") } else { text.to_owned() };
    // Some spreadsheets also split at semicolons and tabs.
    if text.contains([',', ';', '\t', '"', '\r', '\n']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_other_text_is_not() {
        assert_eq!(terminal("a\x1b[2J\r\n\u{9b}\u{202e} é漢\"\\"), r#"a\u{1b}[2J\r\n\u{9b}\u{202e} é漢"\"#);
    }

    #[test]
    fn fields_are_quoted_and_formulas_defused() {
        let fields = ["decode-0", "=1+1", " @x", "-2", "+a,b", "a\"b", "a\rb"].map(csv_field);
        assert_eq!(fields, ["decode-0", "'=1+1", "' @x", "'-2", "\"'+a,b\"", "\"a\"\"b\"", "\"a\rb\""]);
    }
}
