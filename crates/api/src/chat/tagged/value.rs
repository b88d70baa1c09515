//! Turns the text between an argument's tags into JSON, and gives that out as early as the argument's types allow.
//!
//! What is given cannot be taken back, so text is held while it could still become a value of another type. The JSON does not depend on
//! where the text was cut into parts.

use super::super::json::{Container, string_contents};
use super::super::parameters::Types;

/// An array or object is held until it has so much valid JSON. Text such as `[a, b]` fails before that, and can still be passed on as
/// a string for the client to refuse. A later fault cuts the call off, as in the formats that write JSON.
const CONTAINER_HELD_BYTES: usize = 128;
/// Held text is examined with each part up to this length, and then each time it has doubled, which keeps the work linear.
const EXAMINED_ALWAYS_BYTES: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct TaggedValue {
    types: Types,
    state: State,
    /// The text so far, until some of it is given.
    held: String,
}

#[derive(Clone, Debug, Default)]
enum State {
    /// A string whose opening quote has been given.
    #[default]
    String,
    /// A string, unless the whole text spells a value of another type.
    MaybeString { examined_bytes: usize },
    /// The types have no string. `json` is what `reader` has made of the held text.
    MaybeContainer { reader: Container, json: String },
    /// An array or object whose beginning has been given.
    Container(Container),
}

impl TaggedValue {
    pub fn begin(types: Types, out: &mut String) -> Self {
        let state = if types.is_text() {
            out.push('"');
            State::String
        } else if types.allows_string() {
            State::MaybeString { examined_bytes: 0 }
        } else {
            State::MaybeContainer { reader: Container::default(), json: String::new() }
        };
        Self { types, state, held: String::new() }
    }

    pub(crate) fn is_scalar(&self) -> bool {
        self.types.is_scalar()
    }

    pub fn push(&mut self, part: &str, out: &mut String) {
        match &mut self.state {
            State::String => out.push_str(&string_contents(part)),
            State::Container(reader) => reader.push(part, out),
            State::MaybeString { examined_bytes } => {
                self.held.push_str(part);
                if *examined_bytes < EXAMINED_ALWAYS_BYTES || self.held.len() >= 2 * *examined_bytes {
                    *examined_bytes = self.held.len();
                    self.begin_string_if_certain(out);
                }
            }
            State::MaybeContainer { reader, json } => {
                self.held.push_str(part);
                reader.push(part, json);
                if json.len() >= CONTAINER_HELD_BYTES {
                    out.push_str(json);
                    self.held.clear();
                    self.state = State::Container(std::mem::take(reader));
                }
            }
        }
    }

    /// The text has ended. Says whether what was given is a valid value; if not, [`Self::cut_off`] gives the rest.
    pub fn end(&mut self, out: &mut String) -> bool {
        match &mut self.state {
            State::String => out.push('"'),
            State::Container(reader) => return reader.close(out),
            State::MaybeString { .. } | State::MaybeContainer { .. } => out.push_str(&self.types.read_unquoted(&self.held)),
        }
        true
    }

    /// Gives what is held of a value that has no valid end.
    pub fn cut_off(mut self, out: &mut String) {
        // Whether the last part was examined depends on where the text was cut.
        if matches!(self.state, State::MaybeString { .. }) {
            self.begin_string_if_certain(out);
        }

        let rest = if let State::Container(reader) = &self.state { reader.unread() } else { &self.held };
        // A brace in the value must not close the arguments.
        out.push_str(rest.trim_end_matches(|c: char| c == '}' || c.is_whitespace()));
    }

    fn begin_string_if_certain(&mut self, out: &mut String) {
        if !self.types.may_begin_other_reading(&self.held) {
            out.push('"');
            out.push_str(&string_contents(&std::mem::take(&mut self.held)));
            self.state = State::String;
        }
    }
}
