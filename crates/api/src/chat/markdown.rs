//! Tracks the Markdown code spans and fenced blocks that are open in an answer's text, in constant memory.
//!
//! The rules are CommonMark's (sections 4.5 and 6.1), loosened for what models write: a fence may have any indentation or open at
//! the end of a sentence, and a backtick between a space and a word opens a span even if a lone one came before it.

const FENCE_LENGTH_MIN: usize = 3;
/// How much further a closing fence may be indented than its opening one.
const FENCE_INDENT_MAX: usize = 3;
/// Longest name of a block's language. Longer text after a fence is prose.
const LANGUAGE_CHARS_MAX: usize = 32;
/// Most open spans, which all differ in their number of backticks. Further ones are text.
const SPANS_MAX: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Markdown {
    /// The text has more than whitespace, delimiters of code and the names of languages.
    pub has_prose: bool,
    /// What has become of the code that was open at [`Self::watch`].
    pub watched: Watched,
    fence: Option<Run>,
    /// The number of backticks of each open span, outermost first.
    spans: Vec<usize>,
    /// The delimiter that is being read.
    run: Option<Run>,
    line: Line,
    column: usize,
    previous: char,
    /// The open fence began on this line.
    is_fence_line: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Watched {
    /// Nothing is watched, or its delimiter turned out to be a lone one.
    #[default]
    Nothing,
    Fence,
    /// So many of the outermost spans.
    Spans(usize),
    Closed,
}

/// Consecutive backticks or tildes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    mark: char,
    length: usize,
    column: usize,
    follows_space: bool,
}

/// What the current line has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Line {
    #[default]
    Blank,
    /// Only the markers of lists and block quotes.
    Markers,
    /// A call, and whitespace after it.
    Call,
    /// A fence that opens a block, and at most a language after it.
    Opening(Run),
    /// A fence that closes the block unless text follows it.
    Closing,
    Text,
}

impl Markdown {
    pub(crate) fn is_in_code(&self) -> bool {
        self.fence.is_some() || !self.spans.is_empty() || self.run.is_some()
    }

    pub fn push_str(&mut self, text: &str) {
        for next in text.chars() {
            self.push(next);
        }
    }

    pub fn push(&mut self, next: char) {
        self.peek(next);
        let is_escaped = self.previous == '\\' && !self.is_in_code();
        match next {
            '`' | '~' if !is_escaped => {
                let follows_space = self.previous.is_whitespace() || self.previous == '(';
                self.run.get_or_insert(Run { mark: next, length: 0, column: self.column, follows_space }).length += 1;
            }
            '\n' => self.end_line(),
            _ if next.is_whitespace() => {}
            _ => self.text(next),
        }
        self.column = if next == '\n' { 0 } else { self.column + 1 };
        self.previous = if is_escaped && next == '\\' { '\0' } else { next };
    }

    /// Applies the delimiter that ends before `next`, without taking that character.
    pub fn peek(&mut self, next: char) {
        let Some(run) = self.run.take_if(|run| run.mark != next) else { return };
        match self.fence {
            Some(fence) => self.run_in_block(run, fence, next),
            None => self.run_in_prose(run, next),
        }
    }

    /// Passes over a call, whose own backticks delimit nothing.
    pub(crate) fn skip_call(&mut self) {
        self.peek('<');
        if self.line == Line::Closing {
            self.close_block();
        }
        self.line = Line::Call;
        self.previous = '>';
    }

    /// Begins to follow the code that is open now.
    pub fn watch(&mut self) {
        self.watched = if self.fence.is_some() { Watched::Fence } else { Watched::Spans(self.spans.len()) };
    }

    /// Takes the open delimiters for lone ones.
    pub(crate) fn leave_code(&mut self) {
        *self = Self { has_prose: self.has_prose, ..Self::default() };
    }

    fn text(&mut self, next: char) {
        let is_language = next.is_ascii_alphanumeric() || "_-+#".contains(next);
        let is_marker = next == '>' || self.fence.is_none() && (next.is_ascii_digit() || "-+*.)".contains(next));
        self.line = match self.line {
            Line::Opening(run) if is_language && self.previous != ' ' && self.column < run.column + LANGUAGE_CHARS_MAX => return,
            Line::Blank | Line::Markers if is_marker => Line::Markers,
            _ => Line::Text,
        };
        self.has_prose = true;
    }

    fn end_line(&mut self) {
        match self.line {
            Line::Blank => self.drop_spans(0),
            Line::Opening(run) => self.open_block(run),
            Line::Closing => self.close_block(),
            _ => {}
        }
        self.line = Line::Blank;
        self.is_fence_line = false;
    }

    fn run_in_block(&mut self, run: Run, fence: Run, next: char) {
        let line = std::mem::replace(&mut self.line, Line::Text);
        let begins_line = matches!(line, Line::Blank | Line::Markers) && run.column <= fence.column + FENCE_INDENT_MAX;
        if run.mark != fence.mark || run.length < fence.length {
            return;
        }
        // Around a call, any fence that names no language closes the block: a doubtful call is better shown than run.
        if self.is_fence_line || self.watched == Watched::Fence && (begins_line || line == Line::Call) && !next.is_alphanumeric() {
            self.close_block();
        } else if begins_line {
            self.line = Line::Closing;
        }
    }

    fn run_in_prose(&mut self, run: Run, next: char) {
        let line = std::mem::replace(&mut self.line, Line::Text);
        let is_long = run.length >= FENCE_LENGTH_MIN;
        let is_fence = is_long && matches!(line, Line::Blank | Line::Markers);
        if let Some(index) = self.spans.iter().position(|&length| run.mark == '`' && length == run.length) {
            let is_watched = matches!(self.watched, Watched::Spans(count) if index < count);
            let begins_word = run.follows_space && !next.is_whitespace() && !".,;:!?)".contains(next);
            let closes = !begins_word && (is_watched || !is_fence);
            if closes && is_watched {
                self.watched = Watched::Closed;
            }
            self.drop_spans(index);
            if closes {
                return;
            }
        }
        if is_long {
            self.line = Line::Opening(run);
        }
        if is_fence {
            self.open_block(run);
        } else if run.mark == '`' && self.spans.len() < SPANS_MAX {
            self.spans.push(run.length);
        } else {
            self.has_prose = true;
        }
    }

    fn open_block(&mut self, fence: Run) {
        self.drop_spans(0);
        self.fence = Some(fence);
        self.is_fence_line = true;
    }

    fn close_block(&mut self) {
        self.fence = None;
        if self.watched == Watched::Fence {
            self.watched = Watched::Closed;
        }
    }

    fn drop_spans(&mut self, kept: usize) {
        self.spans.truncate(kept);
        if let Watched::Spans(count) = self.watched {
            self.watched = if kept == 0 { Watched::Nothing } else { Watched::Spans(count.min(kept)) };
        }
    }
}
