//! Translates the words of one command, and collects its notes and refusals.
//!
//! No message repeats the value of a flag that the command lacks, because it may be a secret.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};

use super::vllm::{self, Spelling, Verdict};
use super::{dotted, objects, speculative};

/// One word that names a flag.
pub(super) struct Flag {
    /// The long name, with dashes.
    pub name: String,
    /// What follows the first dot.
    pub key: Option<String>,
    /// What follows the `=`.
    pub inline: Option<String>,
}

impl Flag {
    pub fn of(word: &OsStr) -> Option<Self> {
        let word = word.to_str()?;
        if let Some(level) = word.strip_prefix("-O") {
            let inline = Some(level.to_owned()).filter(|level| !level.is_empty());
            return Some(Self { name: "optimization-level".into(), key: None, inline });
        }
        let (flag, inline) = word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value.to_owned())));
        let (flag, key) = flag.split_once('.').map_or((flag, None), |(flag, key)| (flag, Some(key.to_owned())));
        let name = vllm::long_name(flag).or_else(|| flag.strip_prefix("--"))?;
        Some(Self { name: name.replace('_', "-"), key, inline })
    }
}

/// Takes the next word, unless it is a flag.
pub(super) fn take_value(rest: &mut VecDeque<OsString>) -> Option<String> {
    let value = next_value(rest)?;
    rest.pop_front();
    Some(value)
}

fn next_value(rest: &VecDeque<OsString>) -> Option<String> {
    rest.front().filter(|word| Flag::of(word).is_none())?.to_str().map(str::to_owned)
}

/// The command's own flag of this name.
pub(super) fn own<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    let is_named = |arg: &&Arg| arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name));
    command.get_arguments().find(is_named)
}

/// A command line on its way from `rest` to `words`.
pub(super) struct Line<'a> {
    pub words: Vec<OsString>,
    pub notes: Vec<String>,
    pub refusals: Vec<String>,
    command: &'a Command,
    rest: VecDeque<OsString>,
    /// The command's own flags that were given a value.
    values: Vec<(String, String)>,
}

impl<'a> Line<'a> {
    pub fn translate(command: &'a Command, mut rest: VecDeque<OsString>) -> Self {
        let positional = rest.split_off(rest.iter().position(|word| word == "--").unwrap_or(rest.len()));
        let mut line = Self { words: Vec::new(), notes: Vec::new(), refusals: Vec::new(), command, rest, values: Vec::new() };
        if line.serves_a_model() {
            line.refusals = dotted::join(&mut line.rest);
        }
        while let Some(word) = line.rest.pop_front() {
            if let Err(refusal) = line.word(word)
                && !line.refusals.contains(&refusal)
            {
                line.refusals.push(refusal);
            }
        }
        line.words.extend(positional);
        line
    }

    /// What is wrong with each value of the command's own flags. clap names only the first.
    pub(crate) fn invalid_values(&self) -> Vec<String> {
        let problem = |(name, value): &(String, String)| {
            let own = own(self.command, name)?;
            let alone = Arg::new("flag").long("flag").value_delimiter(own.get_value_delimiter());
            let alone = alone.value_parser(own.get_value_parser().clone()).action(clap::ArgAction::Append);
            let word = format!("--flag={value}");
            let error = Command::new("line").no_binary_name(true).arg(alone).try_get_matches_from([word]).err()?.to_string();
            Some(error.lines().next()?.trim_start_matches("error: ").replace("--flag <flag>", &format!("--{name}")))
        };
        self.values.iter().filter_map(problem).collect()
    }

    fn word(&mut self, word: OsString) -> Result<(), String> {
        match Flag::of(&word) {
            Some(Flag { name, key: None, inline }) if self.knows(&name) => return self.flag(&name, inline),
            Some(Flag { name, .. }) if self.serves_a_model() => return Err(self.unknown(&name)),
            _ => {}
        }
        if let Some(short) = self.unknown_short(&word) {
            return Err(format!("{short} is not supported by this command"));
        }
        self.words.push(word);
        Ok(())
    }

    fn knows(&self, name: &str) -> bool {
        let is_vllms = || vllm::verdict(name).is_some() || self.negates_own_switch(name);
        self.defines(vllm::renamed(name)) || self.is_positional_model(name) || self.serves_a_model() && is_vllms()
    }

    fn flag(&mut self, name: &str, inline: Option<String>) -> Result<(), String> {
        let name = vllm::renamed(name);
        if self.defines(name) && name == "speculative-config" {
            return self.speculative_config(name, inline);
        }
        if self.defines(name) {
            return self.own_flag(name, inline);
        }
        if self.is_positional_model(name) {
            self.words.extend(inline.map(OsString::from));
            return Ok(());
        }
        // The later of `--x` and `--no-x` wins.
        let opposite = name.strip_prefix("no-").map_or_else(|| format!("--no-{name}"), |name| format!("--{name}"));
        self.words.retain(|word| *word != *opposite);
        match vllm::verdict(name) {
            Some(verdict) => self.vllm_flag(name, inline, verdict),
            None if inline.is_some() => Err(format!("--{name} takes no value")),
            None => Ok(()),
        }
    }

    fn own_flag(&mut self, name: &str, inline: Option<String>) -> Result<(), String> {
        let inline = inline.or_else(|| vllm::converts(name).then(|| take_value(&mut self.rest)).flatten());
        let Some(typed) = inline else {
            let takes_value = own(self.command, name).is_some_and(|arg| arg.get_action().takes_values());
            self.values.extend(next_value(&self.rest).filter(|_| takes_value).map(|value| (name.to_owned(), value)));
            self.words.push(format!("--{name}").into());
            return Ok(());
        };
        let value = match vllm::spelling(name, &typed, self.serves_a_model()) {
            Spelling::Ours(value) => value,
            Spelling::Nearest(value, reason) => {
                self.notes.push(format!("--{name} {typed} becomes {value}: {reason}"));
                value
            }
            Spelling::Default => return Ok(()),
            Spelling::Ignored(reason) => {
                self.notes.push(format!("--{name} is ignored: {reason}"));
                return Ok(());
            }
            Spelling::Refused(reason) => return Err(format!("--{name} {typed} is not supported: {reason}")),
        };
        self.words.push(format!("--{name}={value}").into());
        self.values.push((name.to_owned(), value));
        Ok(())
    }

    fn speculative_config(&mut self, name: &str, inline: Option<String>) -> Result<(), String> {
        let config = dotted::object(name, &self.value(name, inline)?)?;
        let kept =
            speculative::translate(config, &mut self.notes).map_err(|reason| format!("--{name} is not supported: {reason}"))?;
        kept.map_or(Ok(()), |config| self.own_flag(name, Some(serde_json::Value::Object(config).to_string())))
    }

    fn vllm_flag(&mut self, name: &str, inline: Option<String>, verdict: Verdict) -> Result<(), String> {
        let reason = match verdict {
            Verdict::Refused(advice) => return Err(format!("--{name} is not supported: {advice}")),
            Verdict::Switch(_) | Verdict::Either(_) if inline.is_some() => return Err(format!("--{name} takes no value")),
            Verdict::Switch(reason) | Verdict::Either(reason) => reason,
            Verdict::Valued(harmless, reason) => {
                let value = self.value(name, inline)?;
                if !harmless.is_empty() && !harmless.contains(&value.as_str()) {
                    return Err(format!("--{name} is supported only as {}: {reason}", harmless.join(", ")));
                }
                reason
            }
            Verdict::List(reason) => {
                while take_value(&mut self.rest).is_some() {}
                reason
            }
            Verdict::Object(rule) => return self.object(name, inline, rule),
        };
        self.notes.push(format!("--{name} is ignored: {reason}"));
        Ok(())
    }

    fn object(&mut self, name: &str, inline: Option<String>, rule: objects::Rule) -> Result<(), String> {
        let object = dotted::object(name, &self.value(name, inline)?)?;
        let meaning = rule(&object).map_err(|reason| format!("--{name} is not supported: {reason}"))?;
        self.notes.push(match meaning.flags.is_empty() {
            true => format!("--{name} is ignored: {}", meaning.reason),
            false => format!("--{name} becomes {}: {}", meaning.words(), meaning.reason),
        });
        meaning.flags.into_iter().try_for_each(|(name, value)| self.flag(name, Some(value)))
    }

    fn value(&mut self, name: &str, inline: Option<String>) -> Result<String, String> {
        inline.or_else(|| take_value(&mut self.rest)).ok_or_else(|| format!("--{name} needs a value"))
    }

    /// clap suggests the nearest flag however far it is. Here only what can be a typo gets a tip.
    fn unknown(&self, name: &str) -> String {
        let tip = self.command.get_arguments().filter_map(Arg::get_long).find(|known| is_typo(name, known));
        let tip = tip.map(|known| format!("; did you mean --{known}?")).unwrap_or_default();
        format!("--{name} is not supported by this command{tip}")
    }

    /// clap would read `-abc` as `-a -b -c`.
    fn unknown_short<'w>(&self, word: &'w OsStr) -> Option<&'w str> {
        let flag = word.to_str()?.split('=').next().filter(|_| self.serves_a_model())?;
        let letter = flag.strip_prefix('-')?.chars().next().filter(char::is_ascii_alphabetic)?;
        self.command.get_arguments().all(|arg| arg.get_short() != Some(letter)).then_some(flag)
    }

    fn negates_own_switch(&self, name: &str) -> bool {
        name.strip_prefix("no-").and_then(|name| own(self.command, name)).is_some_and(|arg| !arg.get_action().takes_values())
    }

    fn is_positional_model(&self, name: &str) -> bool {
        name == "model" && self.command.get_positionals().any(|arg| arg.get_id() == "model")
    }

    fn defines(&self, name: &str) -> bool {
        own(self.command, name).is_some()
    }

    fn serves_a_model(&self) -> bool {
        self.defines("max-model-len")
    }
}

/// Whether two names differ only in one run of up to two characters.
fn is_typo(typed: &str, known: &str) -> bool {
    let prefix = typed.bytes().zip(known.bytes()).take_while(|(a, b)| a == b).count();
    let suffix = typed.bytes().rev().zip(known.bytes().rev()).take_while(|(a, b)| a == b).count();
    prefix + suffix + 2 >= typed.len().max(known.len())
}
