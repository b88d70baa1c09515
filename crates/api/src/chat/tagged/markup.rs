//! Recognizes the tags that open and close arguments and calls, and how closely they follow the template.

use super::super::format::{Syntax, Tags};
use super::super::scan::{Cursor, Miss};
use super::super::tools::is_name_char;
use super::super::unescaped::{End, Fit, KeyKind, Mark, Markup, Next, Role};
use super::{key, stray_text};

/// The markup around one value.
#[derive(Clone, Copy, Debug)]
pub(super) struct TagMarkup {
    /// All spellings of the format, the template's first.
    pub syntaxes: &'static [Syntax],
    pub tags: &'static Tags,
    /// The value began with the padding, so its exact end has the padding too.
    pub is_padded: bool,
    /// The value's type cannot quote a tag.
    pub is_scalar: bool,
}

/// The tags at the end of a call.
struct Tail {
    /// How many of the call's own are there.
    count: usize,
    is_whole: bool,
    next: Next,
}

impl Markup for TagMarkup {
    fn may_begin_with(&self, first: char) -> bool {
        first == '<' || self.tags.padding.starts_with(first)
    }

    fn read(&self, mut cursor: Cursor<'_>, _: char, kind: &dyn Fn(&str) -> KeyKind) -> Result<Mark, Miss> {
        let has_padding = cursor.accept_here(self.tags.padding)?;
        let is_spaced = has_padding || !self.is_padded;
        let padding_bytes = cursor.taken;
        let unclosed = |fit, next| Some(End { bytes: padding_bytes, fit, next });
        if cursor.is_at_end()? {
            return Ok(Mark { end: unclosed(Fit::LastResort, Next::Nothing), ..Mark::TEXT });
        } else if !cursor.starts_with("<")? {
            return Ok(Mark::TEXT);
        } else if cursor.accept_tag(self.tags.value_close)? {
            return self.after_close(cursor, is_spaced, kind);
        }
        if let Some(key) = cursor.attempt(|cursor| key(self.tags, cursor))? {
            let next = Next::Argument(key.name.to_owned());
            let end = match kind(key.name) {
                KeyKind::Required => unclosed(Fit::Unclosed, next),
                KeyKind::Optional if is_spaced => unclosed(Fit::Unclosed, next),
                KeyKind::Undeclared if has_padding => unclosed(Fit::LastResort, next),
                _ => None,
            };
            return Ok(Mark { bytes: cursor.taken, role: Role::OpenValue, end });
        }
        if let Some(exact) = self.header(&mut cursor)? {
            return Ok(Mark { bytes: cursor.taken, role: Role::OpenCall { exact }, end: None });
        }
        let tail = self.tail(&mut cursor)?;
        // XML files have `</function>` too, so one tag before other text ends nothing.
        let end = match tail.next {
            _ if tail.count == 0 => return Ok(Mark::TEXT),
            Next::Text if tail.count == 1 && !tail.is_whole => return Ok(Mark::TEXT),
            Next::Text if tail.count == 1 => unclosed(Fit::LastResort, Next::Text),
            next => unclosed(Fit::Unclosed, next),
        };
        Ok(Mark { bytes: cursor.taken, role: Role::CloseCall, end })
    }
}

impl TagMarkup {
    /// The mark of a value's closing tag, which `cursor` has taken.
    fn after_close(&self, mut cursor: Cursor<'_>, is_spaced: bool, kind: &dyn Fn(&str) -> KeyKind) -> Result<Mark, Miss> {
        let bytes = cursor.taken;
        let closing = |fit, next| Mark { bytes, role: Role::CloseValue, end: Some(End { bytes, fit, next }) };
        if self.is_scalar && stray_text(cursor, &[self.tags.key_open])?.is_some() {
            cursor.word(|c| c != '<')?;
        }
        if cursor.sees_tag(&[self.tags.key_open])? {
            let key = cursor.attempt(|cursor| key(self.tags, cursor))?;
            let name = key.as_ref().map_or("", |key| key.name);
            let fit = match (is_spaced, self.sees_padding(cursor)?) {
                (true, true) if key.is_some_and(|key| key.is_whole) => Fit::Exact,
                (false, false) if matches!(kind(name), KeyKind::Undeclared | KeyKind::Impossible) => Fit::LastResort,
                _ => Fit::Loose,
            };
            return Ok(closing(fit, Next::Argument(name.to_owned())));
        }
        let tail = self.tail(&mut cursor)?;
        if cursor.taken == bytes && tail.next == Next::Text && !self.is_scalar {
            return Ok(Mark { bytes, role: Role::CloseValue, end: None });
        }
        let (fit, next) = match tail.next {
            Next::Call if tail.count == 0 => (Fit::Unclosed, Next::Call),
            next if !is_spaced || !tail.is_whole => (Fit::Loose, next),
            Next::Call if !self.sees_exact_call(cursor)? => (Fit::Exact, Next::Text),
            next => (Fit::Exact, next),
        };
        Ok(Mark { bytes: cursor.taken, role: Role::CloseValueAndCall, ..closing(fit, next) })
    }

    /// Whether the next call is joined to this one as the template joins them, and has a value that would notice a surplus end.
    fn sees_exact_call(&self, mut cursor: Cursor<'_>) -> Result<bool, Miss> {
        let syntax = &self.syntaxes[0];
        let is_joined = cursor.accept_here(&syntax.separator.concat())? && cursor.starts_with(syntax.head[0])?;
        Ok(is_joined && self.header(&mut cursor)?.is_some() && cursor.sees_tag(&[self.tags.key_open])?)
    }

    /// Takes those of the tags that end a call and its list that are there.
    fn tail(&self, cursor: &mut Cursor<'_>) -> Result<Tail, Miss> {
        let mut count = 0;
        let mut is_whole = true;
        for tag in self.syntaxes[0].tail.iter().filter(|piece| piece.starts_with('<')) {
            let is_there = cursor.accept_tag(tag)?;
            count += usize::from(is_there);
            is_whole &= is_there;
        }
        let mut ends_list = self.syntaxes[0].close.is_empty();
        for tag in self.syntaxes.iter().flat_map(|syntax| syntax.close).filter(|piece| piece.starts_with('<')) {
            ends_list = ends_list || cursor.accept(&[tag])?;
        }
        let mut after = *cursor;
        let next = match self.header(&mut after)? {
            Some(_) => Next::Call,
            None if cursor.is_blank()? => Next::Nothing,
            None => Next::Text,
        };
        is_whole &= ends_list || next != Next::Text || cursor.sees_tag(&self.syntaxes[0].head[..1])?;
        Ok(Tail { count, is_whole, next })
    }

    /// Takes the header of a call, and says whether its first argument, if any, is padded like this value.
    fn header(&self, cursor: &mut Cursor<'_>) -> Result<Option<bool>, Miss> {
        for syntax in self.syntaxes {
            if let Some(exact) = cursor.attempt(|cursor| self.header_of(syntax, cursor))? {
                return Ok(Some(exact));
            }
        }
        Ok(None)
    }

    fn header_of(&self, syntax: &Syntax, cursor: &mut Cursor<'_>) -> Result<bool, Miss> {
        cursor.accept(syntax.open)?;
        cursor.expect_tags(syntax.head)?;
        if cursor.word(is_name_char)?.is_empty() {
            return Err(Miss::No);
        }
        cursor.expect_tags(syntax.middle)?;
        if syntax.head.len() > 1 && stray_text(*cursor, &[self.tags.key_open])?.is_some() {
            cursor.word(|c| c != '<')?;
        }
        if cursor.sees_tag(&syntax.tail[..1])? {
            return Ok(true);
        }
        let mut argument = *cursor;
        key(self.tags, &mut argument)?;
        self.sees_padding(argument)
    }

    fn sees_padding(&self, cursor: Cursor<'_>) -> Result<bool, Miss> {
        Ok(!self.is_padded || cursor.starts_with(self.tags.padding)?)
    }
}
