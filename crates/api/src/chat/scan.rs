//! The parsers' tools for text that is still arriving. Each decides the same wherever the text was cut, or asks for more.

/// Furthest that a parser looks ahead. What is not decided within it is no marker, which keeps parsing linear.
pub(super) const LOOKAHEAD_BYTES_MAX: usize = 1024;

/// Most text that waits for later text to show whether its markup is meant. Beyond it, the answer is reported as cut off.
pub(super) const HELD_BYTES_MAX: usize = 4 << 20;
/// Once an answer has had so much work repeated, doubtful markup cuts it off. This keeps parsing linear.
const REREAD_STEPS_MAX: usize = 1 << 20;

/// Counts the work on text that was read ahead and must be read again. A step is at most one attempt to match markup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rereads(usize);

impl Rereads {
    pub fn add(&mut self, steps: usize) {
        self.0 += steps;
    }

    pub(crate) fn is_spent(self) -> bool {
        self.0 > REREAD_STEPS_MAX
    }
}

/// Why something did not match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Miss {
    No,
    /// The text so far could still become it.
    More,
}

/// A place in the lookahead.
#[derive(Clone, Copy)]
pub(super) struct Cursor<'a> {
    rest: &'a str,
    /// Bytes that were taken.
    pub taken: usize,
    /// Nothing follows `rest`.
    last: bool,
}

impl<'a> Cursor<'a> {
    pub fn new(text: &'a str, ended: bool) -> Self {
        let rest = &text[..text.floor_char_boundary(LOOKAHEAD_BYTES_MAX)];
        Self { rest, taken: 0, last: ended || text.len() >= LOOKAHEAD_BYTES_MAX }
    }

    /// Takes the pieces in order, each after any whitespace.
    pub fn expect(&mut self, pieces: &[&str]) -> Result<(), Miss> {
        for piece in pieces.iter().map(|piece| piece.trim()).filter(|piece| !piece.is_empty()) {
            self.skip_space();
            if !self.rest.starts_with(piece) {
                return Err(if !self.last && piece.starts_with(self.rest) { Miss::More } else { Miss::No });
            }
            self.take(piece.len());
        }
        Ok(())
    }

    /// Takes all of the pieces or none, and says which.
    pub fn accept(&mut self, pieces: &[&str]) -> Result<bool, Miss> {
        Ok(self.attempt(|cursor| cursor.expect(pieces))?.is_some())
    }

    /// Takes an XML-like tag or a part of one, and says whether it does. Whitespace may stand around its punctuation, and its quotes
    /// may be single or missing.
    pub(crate) fn accept_tag(&mut self, tag: &str) -> Result<bool, Miss> {
        let is_punctuation = |c: char| matches!(c, '<' | '/' | '=' | '>' | '"' | ' ');
        let read = |cursor: &mut Self| {
            for part in tag.split_inclusive(is_punctuation) {
                let (word, mark) = part.split_at(part.trim_end_matches(is_punctuation).len());
                cursor.expect(&[word, mark.trim_matches('"')])?;
                if mark == "\"" && !cursor.accept(&["\""])? {
                    cursor.accept(&["'"])?;
                }
            }
            Ok(())
        };
        Ok(self.attempt(read)?.is_some())
    }

    /// Takes the [tags](Self::accept_tag) in order.
    pub(crate) fn expect_tags(&mut self, tags: &[&str]) -> Result<(), Miss> {
        tags.iter().try_for_each(|tag| self.accept_tag(tag)?.then_some(()).ok_or(Miss::No))
    }

    /// Whether any of the [tags](Self::accept_tag) comes next.
    pub(crate) fn sees_tag(self, tags: &[&str]) -> Result<bool, Miss> {
        tags.iter().try_fold(false, |found, tag| Ok(found || { self }.accept_tag(tag)?))
    }

    /// Whether the piece comes next.
    pub(crate) fn sees(mut self, piece: &str) -> Result<bool, Miss> {
        self.accept(&[piece])
    }

    /// Whether the text goes on with exactly `piece`, without whitespace before it.
    pub fn starts_with(self, piece: &str) -> Result<bool, Miss> {
        match self.rest.starts_with(piece) {
            false if !self.last && piece.starts_with(self.rest) => Err(Miss::More),
            found => Ok(found),
        }
    }

    /// Takes `piece` if the text [starts with](Self::starts_with) it, and says whether it does.
    pub(crate) fn accept_here(&mut self, piece: &str) -> Result<bool, Miss> {
        let found = self.starts_with(piece)?;
        self.take(if found { piece.len() } else { 0 });
        Ok(found)
    }

    /// Whether nothing follows.
    pub(crate) fn is_at_end(self) -> Result<bool, Miss> {
        if self.rest.is_empty() && !self.last { Err(Miss::More) } else { Ok(self.rest.is_empty()) }
    }

    /// Whether only whitespace follows.
    pub(crate) fn is_blank(mut self) -> Result<bool, Miss> {
        self.skip_space();
        self.is_at_end()
    }

    /// Moves on only if `read` succeeds.
    pub fn attempt<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Miss>) -> Result<Option<T>, Miss> {
        let mut copy = *self;
        match read(&mut copy) {
            Ok(value) => {
                *self = copy;
                Ok(Some(value))
            }
            Err(Miss::No) => Ok(None),
            Err(Miss::More) => Err(Miss::More),
        }
    }

    /// Takes a run of such characters, after any whitespace.
    pub fn word(&mut self, belongs: impl Fn(char) -> bool) -> Result<&'a str, Miss> {
        self.skip_space();
        match self.rest.find(|c| !belongs(c)) {
            Some(length) => Ok(self.take(length)),
            None if self.last => Ok(self.take(self.rest.len())),
            None => Err(Miss::More),
        }
    }

    /// Takes the text up to `marker`, and the marker.
    pub fn until(&mut self, marker: &str) -> Result<&'a str, Miss> {
        let length = self.rest.find(marker).ok_or(if self.last { Miss::No } else { Miss::More })?;
        Ok(&self.take(length + marker.len())[..length])
    }

    /// Takes a string in double quotes; escapes are not read.
    pub fn quoted(&mut self) -> Result<&'a str, Miss> {
        self.expect(&["\""])?;
        self.until("\"")
    }

    /// The text that was taken since this cursor stood at `earlier`.
    pub fn since(self, earlier: Self) -> &'a str {
        &earlier.rest[..self.taken - earlier.taken]
    }

    pub(crate) fn skip_space(&mut self) {
        self.take(self.rest.len() - self.rest.trim_start().len());
    }

    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        (self.rest, self.taken) = (rest, self.taken + bytes);
        taken
    }
}

/// The text before the first of the markers, and that marker. Without one, the text that cannot be the start of one.
pub(super) fn before<'a, 'm>(text: &'a str, markers: &[&'m str], ended: bool) -> (&'a str, Option<&'m str>) {
    for (at, _) in text.char_indices() {
        for &marker in markers {
            if text[at..].starts_with(marker) {
                return (&text[..at], Some(marker));
            }
            if !ended && marker.starts_with(&text[at..]) {
                return (&text[..at], None);
            }
        }
    }
    (text, None)
}

/// Holds whitespace back until it is known not to end the text.
#[derive(Clone, Debug, Default)]
pub(super) struct Trimmer {
    pub held: String,
    /// Other text has passed.
    pub started: bool,
}

impl Trimmer {
    /// What can be given out. With `trim_start`, whitespace before the first other text is dropped.
    pub fn pass(&mut self, text: &str, trim_start: bool) -> String {
        let (body, space) = text.split_at(text.trim_end().len());
        if body.is_empty() {
            self.held.push_str(space);
            return String::new();
        }
        let out = std::mem::replace(&mut self.held, space.to_owned()) + body;
        let first = !std::mem::replace(&mut self.started, true);
        if first && trim_start { out.trim_start().to_owned() } else { out }
    }
}
