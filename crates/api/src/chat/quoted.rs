//! Decides whether a call that begins in an open code span or block is only quoted.
//!
//! It is quoted if that code closes and the answer has prose. Backticks in a call's arguments close nothing, so a copy of the parser
//! reads ahead to tell them from the text around the call. Only text from the call's header on waits for the decision.

use super::markdown::{Markdown, Watched};
use super::parser::{Ending, Parser};
use super::scan::{HELD_BYTES_MAX, Rereads};

#[derive(Clone, Debug)]
pub(super) struct QuoteProbe {
    /// `None` after markup that is no valid call, which is read as text.
    parser: Option<Parser>,
    markdown: Markdown,
    /// Bytes that the parser has taken.
    parsed_bytes: usize,
    /// Bytes through the last text that is not part of a call.
    text_bytes: usize,
    /// Where the code closed, and the state there.
    closed: Option<(usize, Markdown)>,
    pub rereads: Rereads,
}

pub(super) enum Verdict {
    /// So many bytes are text, and this is the state after them.
    Quoted(usize, Markdown),
    /// The code never closes, so the call counts.
    Unclosed,
    /// The answer has only calls and the fences around them.
    WholeAnswer,
    /// The output limit or a bound on the lookahead came first.
    Undecided,
}

impl QuoteProbe {
    /// `parser` is at the call's header.
    pub fn new(mut parser: Parser) -> Self {
        let mut markdown = parser.calls.markdown.clone();
        markdown.watch();
        parser.calls.begin_probing();
        Self { rereads: parser.calls.rereads, parser: Some(parser), markdown, parsed_bytes: 0, text_bytes: 0, closed: None }
    }

    /// `text` begins with the call's header, and grows between calls of this. `None` if more text is needed.
    pub fn verdict(&mut self, text: &str, ending: Option<Ending>) -> Option<Verdict> {
        let is_too_long = text.len() > HELD_BYTES_MAX;
        let text = &text[..text.floor_char_boundary(HELD_BYTES_MAX)];
        self.parse(text, ending.filter(|_| !is_too_long));
        if self.parser.is_none() {
            self.read_text(&text[self.text_bytes..]);
        }
        if !self.is_decided() {
            if is_too_long {
                return Some(Verdict::Undecided);
            }
            ending?;
            self.markdown.peek('\n');
            self.note_close(text.len());
        }
        let has_prose = self.markdown.has_prose;
        let verdict = match self.closed.take() {
            Some((bytes, markdown)) if has_prose => return Some(Verdict::Quoted(bytes, markdown)),
            Some(_) => Verdict::WholeAnswer,
            None if ending == Some(Ending::CutOff) && self.markdown.watched != Watched::Nothing => Verdict::Undecided,
            None => Verdict::Unclosed,
        };
        self.rereads.add(self.text_bytes);
        Some(verdict)
    }

    fn parse(&mut self, text: &str, ending: Option<Ending>) {
        let Some(mut parser) = self.parser.take() else { return };
        let mut is_valid = true;
        parser.calls.is_cut_off = ending == Some(Ending::CutOff);
        while is_valid && !self.is_decided() && self.parsed_bytes < text.len() {
            let rest = &text[self.parsed_bytes..];
            parser.calls.text_bytes = 0;
            let Some(taken) = parser.step(rest, ending.is_some(), &mut Vec::new()) else { break };
            // More text than was taken is an envelope that turned out to be no call.
            is_valid = !parser.has_broken_call() && parser.calls.text_bytes <= taken;
            if is_valid && parser.calls.text_bytes > 0 {
                self.text_bytes = self.parsed_bytes;
                self.read_text(&rest[..taken]);
            } else if taken > 0 {
                self.markdown.skip_call();
                self.note_close(self.parsed_bytes);
            }
            self.parsed_bytes += taken;
        }
        if is_valid && !self.is_decided() && ending.is_some() {
            parser.calls.text_bytes = 0;
            parser.end(Ending::CutOff);
            is_valid = !parser.has_broken_call() && parser.calls.text_bytes == 0;
        }
        self.rereads = parser.calls.rereads;
        if is_valid {
            self.parser = Some(parser);
        } else {
            self.rereads.add(self.parsed_bytes);
        }
    }

    fn read_text(&mut self, text: &str) {
        for next in text.chars() {
            self.markdown.peek(next);
            self.note_close(self.text_bytes);
            if self.is_decided() {
                return;
            }
            self.markdown.push(next);
            self.text_bytes += next.len_utf8();
        }
    }

    fn note_close(&mut self, bytes: usize) {
        if self.markdown.watched == Watched::Closed && self.closed.is_none() {
            self.closed = Some((bytes, self.markdown.clone()));
        }
    }

    fn is_decided(&self) -> bool {
        self.markdown.watched == Watched::Nothing || self.closed.is_some() && self.markdown.has_prose
    }
}
