//! Gemma 4's strings, which are not escaped and have the same delimiter at both ends.

use super::super::gemma::{CALL_BEGIN, CALL_END, KeyReader, QUOTE};
use super::super::scan::{Cursor, Miss, before};
use super::super::tools::is_name_char;
use super::super::unescaped::{Context, End, Fit, KeyKind, Mark, Markup, Next, Piece, Role};
use super::{At, JsonObject, string_contents};

/// The markup around one string.
struct GemmaMarkup<'a> {
    /// The closing bracket of each object or array that the string is in, outermost first.
    open: &'a [char],
    key_reader: &'a KeyReader,
}

impl JsonObject {
    /// Whether the next step is [`Self::verbatim_value`].
    pub(crate) fn is_in_verbatim_value(&self) -> bool {
        self.at == At::Verbatim { is_key: false }
    }

    /// As `Parser::step`.
    pub(crate) fn verbatim_value(&mut self, text: &str, context: &mut Context<'_>, out: &mut String) -> Option<usize> {
        let markup = GemmaMarkup { open: &self.open, key_reader: &self.key_reader };
        match self.verbatim.step(text, &markup, &mut self.keys, context)? {
            Piece::Value(bytes) => {
                out.push_str(&string_contents(&text[..bytes]));
                Some(bytes)
            }
            Piece::End(bytes) => {
                *self.verbatim = Default::default();
                self.give("\"", At::AfterValue, out);
                Some(bytes)
            }
        }
    }

    pub(super) fn verbatim_key(&mut self, text: &str, ended: bool, out: &mut String) -> Option<usize> {
        let (plain, quote) = before(text, &[QUOTE], ended);
        if !plain.is_empty() {
            out.push_str(&string_contents(plain));
            return Some(plain.len());
        }
        let bytes = quote?.len();
        self.give("\"", At::Colon, out);
        Some(bytes)
    }
}

impl Markup for GemmaMarkup<'_> {
    fn may_begin_with(&self, first: char) -> bool {
        matches!(first, '<' | '}' | ']' | ')')
    }

    fn read(&self, mut cursor: Cursor<'_>, previous: char, kind: &dyn Fn(&str) -> KeyKind) -> Result<Mark, Miss> {
        if cursor.accept_here(QUOTE)? {
            return self.after_quote(cursor, previous, kind);
        } else if cursor.attempt(header)?.is_some() {
            return Ok(Mark { bytes: cursor.taken, role: Role::OpenCall { exact: true }, end: None });
        }
        let depth = self.close_brackets(&mut cursor)?;
        if depth > 0 && cursor.taken > 0 || !cursor.accept_here(CALL_END)? {
            return Ok(Mark::TEXT);
        }
        let end = cursor.is_blank()?.then_some(End { bytes: 0, fit: Fit::LastResort, next: Next::Nothing });
        Ok(Mark { bytes: cursor.taken, role: Role::CloseCall, end })
    }
}

impl GemmaMarkup<'_> {
    /// The mark of a quote, which `cursor` has taken.
    fn after_quote(&self, mut cursor: Cursor<'_>, previous: char, kind: &dyn Fn(&str) -> KeyKind) -> Result<Mark, Miss> {
        let bytes = QUOTE.len();
        let may_open = matches!(previous, ':' | '=' | '[' | ',' | '{');
        let depth = self.close_brackets(&mut cursor)?;
        let mut tail = cursor;
        let surplus = tail.word(|c| matches!(c, '}' | ']' | ')' | ','))?;
        let has_marker = tail.accept(&[CALL_END])?;
        if has_marker || tail.is_blank()? || depth == 0 && !may_open && tail.sees(CALL_BEGIN)? {
            let fit = if has_marker && depth == 0 && surplus.is_empty() { Fit::Exact } else { Fit::Loose };
            let end = Some(End { bytes, fit, next: after_call(tail, self.key_reader)? });
            return Ok(Mark { bytes: tail.taken, role: Role::CloseValueAndCall, end });
        }
        let member = cursor.attempt(|cursor| self.member(depth, cursor, kind))?;
        let (fit, next) = member.unwrap_or((Fit::LastResort, Next::Text));
        let opens = fit != Fit::Exact && may_open;
        Ok(Mark { bytes, role: if opens { Role::OpenValue } else { Role::CloseValue }, end: Some(End { bytes, fit, next }) })
    }

    /// Takes the closing brackets that fit, and gives the number that stay open.
    fn close_brackets(&self, cursor: &mut Cursor<'_>) -> Result<usize, Miss> {
        for (index, close) in self.open.iter().enumerate().rev() {
            let is_closed = cursor.accept(&[close.encode_utf8(&mut [0; 4])])? || index == 0 && cursor.accept(&[")"])?;
            if !is_closed {
                return Ok(index + 1);
            }
        }
        Ok(0)
    }

    /// Reads the start of the next member of the object or array at `depth`.
    fn member(&self, depth: usize, cursor: &mut Cursor<'_>, kind: &dyn Fn(&str) -> KeyKind) -> Result<(Fit, Next), Miss> {
        let close = *self.open[..depth].last().ok_or(Miss::No)?;
        let has_comma = !cursor.word(|c| c == ',')?.is_empty();
        let name = if close == '}' { key(cursor, self.key_reader)? } else { "" };
        let has_value = sees_value(*cursor)?;
        let next = if depth == 1 { Next::Argument(name.to_owned()) } else { Next::Element };
        let is_plausible = match depth {
            1 => matches!(kind(name), KeyKind::Required | KeyKind::Optional),
            _ => has_comma || has_value,
        };
        if has_comma && has_value {
            Ok((Fit::Exact, next))
        } else if is_plausible {
            Ok((Fit::Loose, next))
        } else {
            Err(Miss::No)
        }
    }
}

/// Takes a call's header through its opening bracket.
fn header(cursor: &mut Cursor<'_>) -> Result<(), Miss> {
    cursor.expect(&[CALL_BEGIN])?;
    cursor.accept(&["call"])?;
    cursor.expect(&[":"])?;
    let has_name = !cursor.word(is_name_char)?.is_empty();
    if has_name && (cursor.accept(&["{"])? || cursor.accept_here("(")?) { Ok(()) } else { Err(Miss::No) }
}

/// Takes a key and its colon.
fn key<'a>(cursor: &mut Cursor<'a>, reader: &KeyReader) -> Result<&'a str, Miss> {
    let name = if cursor.accept(&[QUOTE])? { cursor.until(QUOTE)? } else { reader.read(cursor)?.trim_matches([' ', '"', '\'']) };
    if cursor.accept(&[":"])? || cursor.accept(&["="])? { Ok(name) } else { Err(Miss::No) }
}

fn sees_value(mut cursor: Cursor<'_>) -> Result<bool, Miss> {
    for start in [QUOTE, "{", "[", "-", "true", "false", "null"] {
        if cursor.sees(start)? {
            return Ok(true);
        }
    }
    Ok(!cursor.word(|c| c.is_ascii_digit())?.is_empty())
}

/// A call that does not begin with a string counts as text, because it would not notice a surplus end after it.
fn after_call(mut cursor: Cursor<'_>, reader: &KeyReader) -> Result<Next, Miss> {
    if cursor.is_blank()? {
        return Ok(Next::Nothing);
    }
    let is_call = cursor.starts_with(CALL_BEGIN)?
        && cursor.attempt(header)?.is_some()
        && cursor.attempt(|cursor| key(cursor, reader))?.is_some()
        && cursor.sees(QUOTE)?;
    Ok(if is_call { Next::Call } else { Next::Text })
}
