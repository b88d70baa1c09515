//! Reads one array or object that stands alone, as between an argument's tags, with the repairs that the arguments of a call get.

use super::{At, JsonObject};

#[derive(Clone, Debug)]
pub(in crate::chat) struct Container {
    /// It reads the container as the value of a member, whose key and braces are not in the text.
    object: JsonObject,
    /// The text that waits for more, or all text from a fault on.
    unread: String,
    has_fault: bool,
}

impl Default for Container {
    fn default() -> Self {
        let object = JsonObject { at: At::Value, open: vec!['}'], ..JsonObject::default() };
        Self { object, unread: String::new(), has_fault: false }
    }
}

impl Container {
    /// Takes the next text, and gives the JSON of what is certain. Nothing is given from a fault on.
    pub fn push(&mut self, text: &str, out: &mut String) {
        self.unread.push_str(text);
        self.read(false, out);
    }

    /// The text has ended. Adds the missing brackets, and says whether all that was given is now a valid value.
    pub fn close(&mut self, out: &mut String) -> bool {
        self.read(true, out);
        if self.has_fault {
            return false;
        }

        let mut brackets = String::new();
        self.object.close(&mut brackets);
        let own_brackets = brackets.strip_suffix('}');
        out.push_str(own_brackets.unwrap_or_default());
        self.object.ended() == Some(true)
    }

    /// The text for which no JSON was given.
    pub fn unread(&self) -> &str {
        &self.unread
    }

    fn read(&mut self, ended: bool, out: &mut String) {
        let mut taken = 0;
        while !self.has_fault && taken < self.unread.len() {
            let text = &self.unread[taken..];

            let is_outside = self.object.open.len() == 1;
            if is_outside && text.starts_with(char::is_whitespace) {
                taken += text.len() - text.trim_start().len();
                continue;
            }
            if is_outside && !(self.object.at == At::Value && text.starts_with(['[', '{'])) {
                self.has_fault = true;
                break;
            }

            let valid_bytes = out.len();
            let Some(bytes) = self.object.step(text, ended, &[], out) else { break };
            if self.object.at == At::Broken {
                self.has_fault = true;
                self.unread.replace_range(taken..taken + bytes, &out.split_off(valid_bytes));
                break;
            }
            taken += bytes;
        }
        self.unread.drain(..taken);
    }
}
