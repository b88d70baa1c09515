//! Reads the command line of every program, in Millrace's spelling or vLLM's, and holds the model flags that they share.
//!
//! Before clap sees the words, vLLM's spellings are translated: underscores in flag names, `-tp`, `--dtype bfloat16`. A command that serves
//! a model also drops the vLLM flags that it does not need, with a note, and refuses, all at once, those that it does not support. The `vllm` module
//! lists both. A flag that the command defines always takes precedence over those lists.

mod dotted;
mod help;
mod line;
mod model;
mod objects;
mod speculative;
mod vllm;

use std::collections::VecDeque;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, Parser};
use clap_complete::Shell;

pub use self::help::fit_help;
use self::line::Line;
pub use self::model::{ChatTemplateSource, ModelFlags, ModelLen, parse_count};
use millrace_telemetry::tell;

/// `PROGRAM --completion SHELL` prints a completion script. `millctl completion` calls it.
pub const COMPLETION_FLAG: &str = "--completion";
const SEE_ALSO: &str = "`millctl docs from-vllm` lists the vLLM flags that Millrace takes";

/// Parses the process's arguments, or exits as clap does.
#[must_use]
pub fn parse<T: Parser>() -> T {
    parse_from(std::env::args_os().collect())
}

/// Parses `words`, of which the first is the program, or exits as clap does. Notes go to standard error.
#[must_use]
pub fn parse_from<T: Parser>(words: Vec<OsString>) -> T {
    if let [_, flag, shell] = &words[..]
        && let Some(shell) = shell.to_str().and_then(|shell| shell.parse::<Shell>().ok()).filter(|_| flag == COMPLETION_FLAG)
    {
        let mut command = T::command();
        let name = command.get_name().to_owned();
        // `generate` panics if it cannot write.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command, name, &mut script);
        let written = std::io::Write::write_all(&mut std::io::stdout(), &script);
        std::process::exit(written.is_err_and(|error| error.kind() != std::io::ErrorKind::BrokenPipe).into());
    }
    let (parsed, notes) = try_parse_from(words).unwrap_or_else(|error| error.exit());
    notes.iter().for_each(|note| tell(&format!("note: {note}")));
    parsed
}

/// Parses `words`, and returns a note for each flag that was ignored.
///
/// # Errors
/// A usage error, or a request for help.
pub fn try_parse_from<T: Parser>(words: Vec<OsString>) -> Result<(T, Vec<String>), clap::Error> {
    let mut root = T::command();
    root.build();
    let mut rest = VecDeque::from(words);
    let (mut command, mut words) = (&root, Vec::from_iter(rest.pop_front()));
    while let Some(subcommand) = rest.front().and_then(|word| command.find_subcommand(word)) {
        command = subcommand;
        words.extend(rest.pop_front());
    }
    let line = Line::translate(command, rest);
    if !line.refusals.is_empty() {
        return Err(usage(&[line.refusals.clone(), line.invalid_values()].concat()));
    }
    words.extend_from_slice(&line.words);
    match T::try_parse_from(&words).map_err(|error| fit_help(error, T::command, &words)) {
        Ok(parsed) => Ok((parsed, line.notes)),
        Err(error) if error.use_stderr() => {
            let invalid = line.invalid_values();
            Err(if invalid.len() > 1 { usage(&invalid) } else { error })
        }
        Err(help) => Err(help),
    }
}

/// Whether `--name` takes no value, be it a flag of `command` or one of vLLM's that is ignored.
#[must_use]
pub fn is_switch(command: &Command, name: &str) -> bool {
    match line::own(command, name) {
        Some(arg) => !arg.get_action().takes_values(),
        None => matches!(vllm::verdict(name), Some(vllm::Verdict::Switch(_) | vllm::Verdict::Either(_))),
    }
}

/// Whether `--name` is a flag of `command`, or one of vLLM's that is listed.
#[must_use]
pub fn is_known(command: &Command, name: &str) -> bool {
    line::own(command, vllm::renamed(name)).is_some() || vllm::verdict(name).is_some()
}

fn usage(problems: &[String]) -> clap::Error {
    let message = match problems {
        [one] => one.clone(),
        all => format!("{} flags are refused:\n  {}", all.len(), all.join("\n  ")),
    };
    clap::Error::raw(ErrorKind::InvalidValue, format!("{message}\n\n{SEE_ALSO}.\n"))
}

#[cfg(test)]
mod tests;
