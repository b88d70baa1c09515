//! Reads the command line of every program, in Millrace's spelling or vLLM's, and holds the model flags that they share.
//!
//! Before clap sees the words, vLLM's spellings are translated: underscores in flag names, `-tp`, `--dtype bfloat16`. A command that serves
//! a model also drops the vLLM flags that it does not need, with a note, and refuses those that it does not support. The `vllm` module
//! lists both. A flag that the command defines always takes precedence over those lists.

mod model;
mod vllm;

use std::collections::VecDeque;
use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Parser};
use clap_complete::Shell;

pub use self::model::{ChatTemplateSource, ModelFlags, ModelLen, parse_count};
use self::vllm::Verdict;
use crate::telemetry::tell;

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
        clap_complete::generate(shell, &mut command, name, &mut std::io::stdout());
        std::process::exit(0);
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
    let root = T::command();
    let mut rest = VecDeque::from(words);
    let (mut command, mut words) = (&root, Vec::from_iter(rest.pop_front()));
    while let Some(subcommand) = rest.front().and_then(|word| command.find_subcommand(word)) {
        command = subcommand;
        words.extend(rest.pop_front());
    }
    let mut line = Line { command, rest, words, notes: Vec::new() };
    line.translate().map_err(usage)?;
    match T::try_parse_from(&line.words) {
        Ok(parsed) => Ok((parsed, line.notes)),
        Err(error) if line.serves_a_model() => Err(without_misleading_tip(error)),
        Err(error) => Err(error),
    }
}

/// A command line on its way from `rest` to `words`.
struct Line<'a> {
    command: &'a Command,
    rest: VecDeque<OsString>,
    words: Vec<OsString>,
    notes: Vec<String>,
}

impl Line<'_> {
    fn translate(&mut self) -> Result<(), String> {
        while let Some(word) = self.rest.pop_front() {
            if word == "--" {
                self.words.extend([word].into_iter().chain(self.rest.drain(..)));
            } else if let Some((name, inline)) = word.to_str().and_then(split_flag) {
                self.flag(&word, &name, inline)?;
            } else {
                self.words.push(word);
            }
        }
        Ok(())
    }

    fn flag(&mut self, word: &OsString, name: &str, inline: Option<String>) -> Result<(), String> {
        let (name, convert) = vllm::respelled(name).filter(|(ours, _)| self.defines(ours)).unwrap_or((name, vllm::unchanged));
        if self.defines(name) {
            return self.own_flag(name, inline, convert);
        }
        if name == "model" && self.command.get_positionals().any(|arg| arg.get_id() == "model") {
            self.words.extend(inline.map(OsString::from));
            return Ok(());
        }
        match vllm::verdict(name).filter(|_| self.serves_a_model()) {
            Some(verdict) => self.vllm_flag(name, inline, verdict),
            None => {
                self.words.push(word.clone());
                Ok(())
            }
        }
    }

    fn own_flag(&mut self, name: &str, inline: Option<String>, convert: vllm::Convert) -> Result<(), String> {
        let value = if vllm::converts(name) { inline.or_else(|| self.value()) } else { inline };
        match value {
            None => self.words.push(format!("--{name}").into()),
            Some(value) => {
                let converted = convert(&value).and_then(|converted| vllm::value(name, converted));
                let converted = converted.map_err(|reason| format!("--{name} {value} is not supported: {reason}"))?;
                self.words.extend(converted.map(|value| format!("--{name}={value}").into()));
            }
        }
        Ok(())
    }

    /// No message repeats a value that the tables do not list, because it may be a secret.
    fn vllm_flag(&mut self, name: &str, inline: Option<String>, verdict: Verdict) -> Result<(), String> {
        let reason = match verdict {
            Verdict::Refused(advice) => return Err(format!("--{name} is not supported: {advice}")),
            Verdict::Switch(_) if inline.is_some() => return Err(format!("--{name} takes no value")),
            Verdict::Switch(reason) => reason,
            Verdict::Valued(harmless, reason) => {
                let value = inline.or_else(|| self.value()).ok_or_else(|| format!("--{name} needs a value"))?;
                if !harmless.is_empty() && !harmless.contains(&value.as_str()) {
                    return Err(format!("--{name} is supported only as {}: {reason}", harmless.join(", ")));
                }
                reason
            }
            Verdict::List(reason) => {
                while self.value().is_some() {}
                reason
            }
        };
        self.notes.push(format!("--{name} is ignored: {reason}"));
        Ok(())
    }

    /// Takes the next word, unless it is a flag.
    fn value(&mut self) -> Option<String> {
        let value = self.rest.front()?.to_str().filter(|word| split_flag(word).is_none())?.to_owned();
        self.rest.pop_front();
        Some(value)
    }

    fn defines(&self, name: &str) -> bool {
        let is_named = |arg: &Arg| arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name));
        self.command.get_arguments().any(is_named)
    }

    fn serves_a_model(&self) -> bool {
        self.defines("max-model-len")
    }
}

/// The long name of a flag, with dashes, and the value after its `=`.
fn split_flag(word: &str) -> Option<(String, Option<String>)> {
    if let Some(level) = word.strip_prefix("-O") {
        return Some(("optimization-level".into(), Some(level.to_owned()).filter(|level| !level.is_empty())));
    }
    let (flag, inline) = word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value.to_owned())));
    let name = vllm::long_name(flag.split('.').next()?).or_else(|| flag.strip_prefix("--"))?;
    Some((name.replace('_', "-"), inline))
}

fn usage(message: String) -> clap::Error {
    clap::Error::raw(ErrorKind::InvalidValue, format!("{message}\n\n{SEE_ALSO}.\n"))
}

/// clap suggests the nearest flag however far it is. Only what can be a typo keeps its tip.
fn without_misleading_tip(error: clap::Error) -> clap::Error {
    let text = |kind| if let Some(ContextValue::String(text)) = error.get(kind) { Some(text.as_str()) } else { None };
    let unknown = text(ContextKind::InvalidArg).filter(|flag| error.kind() == ErrorKind::UnknownArgument && flag.starts_with("--"));
    let Some(unknown) = unknown.and_then(|flag| flag.split('=').next()) else { return error };
    if text(ContextKind::SuggestedArg).is_some_and(|tip| is_typo(unknown, tip)) {
        return error;
    }
    usage(format!("{unknown} is not supported by this command"))
}

/// Whether two names differ only in one run of up to two characters.
fn is_typo(typed: &str, known: &str) -> bool {
    let prefix = typed.bytes().zip(known.bytes()).take_while(|(a, b)| a == b).count();
    let suffix = typed.bytes().rev().zip(known.bytes().rev()).take_while(|(a, b)| a == b).count();
    prefix + suffix + 2 >= typed.len().max(known.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Parser, Debug)]
    struct Serving {
        model: Option<String>,
        #[command(flatten)]
        served: ModelFlags,
        #[arg(long)]
        dtype: Option<String>,
        #[arg(long, alias = "kv-cache-dtype")]
        kv_dtype: Option<String>,
        #[arg(long)]
        kv_cache_size: Option<String>,
        #[arg(long)]
        tensor_parallel_size: Option<u8>,
        #[arg(long)]
        enforce_eager: bool,
    }

    #[derive(Parser, Debug)]
    struct Other {
        #[arg(long)]
        dry_run: bool,
    }

    fn parse<T: Parser>(line: &str) -> Result<(T, Vec<String>), String> {
        let words = ["program"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        try_parse_from(words).map_err(|error| {
            assert_eq!(error.exit_code(), 2);
            error.to_string()
        })
    }

    #[test]
    fn vllm_spellings_are_translated() {
        let line = "--model a_b --max_model_len=8K -tp 2 --dtype bfloat16 --kv_cache_dtype float32 --kv-cache-memory-bytes 2G";
        let (flags, notes) = parse::<Serving>(&format!("{line} --served-model-name x_y z")).unwrap();
        assert_eq!((flags.model.as_deref(), flags.served.max_model_len), (Some("a_b"), Some(ModelLen::Tokens(8192))));
        assert_eq!((flags.dtype.as_deref(), flags.kv_dtype.as_deref()), (Some("bf16"), Some("f32")));
        assert_eq!((flags.tensor_parallel_size, flags.kv_cache_size.as_deref()), (Some(2), Some("2147483648")));
        assert_eq!((flags.served.served_model_name, notes), (vec!["x_y".to_owned(), "z".to_owned()], vec![]));
        let (flags, _) = parse::<Serving>("--kv-cache-dtype auto -tp=4 --max-model-len -1 --dtype=auto -- --a_b").unwrap();
        assert_eq!((flags.kv_dtype, flags.tensor_parallel_size, flags.served.max_model_len), (None, Some(4), Some(ModelLen::Auto)));
        assert_eq!((flags.dtype.as_deref(), flags.model.as_deref()), (Some("bf16"), Some("--a_b")));
    }

    #[test]
    fn unnecessary_flags_get_a_note_and_take_their_values_along() {
        let line = "--trust_remote_code --swap-space 4 m --cudagraph-capture-sizes 1 2 -q awq --enforce-eager -O3 -cc.mode=0";
        let (flags, notes) = parse::<Serving>(line).unwrap();
        assert_eq!((flags.model.as_deref(), flags.enforce_eager), (Some("m"), true), "a command's own flag is never ignored");
        let named: Vec<_> = notes.iter().map(|note| note.split(' ').next().unwrap()).collect();
        assert_eq!(
            named,
            [
                "--trust-remote-code",
                "--swap-space",
                "--cudagraph-capture-sizes",
                "--quantization",
                "--optimization-level",
                "--compilation-config"
            ]
        );
    }

    #[test]
    fn unsupported_flags_are_refused_by_name_without_their_values() {
        for (line, expected) in [
            ("--hf-overrides", "--hf-overrides is not supported"),
            ("--no-enable-prefix-caching", "--no-enable-prefix-caching is not supported"),
            ("--quantization fp8", "--quantization is supported only as"),
            ("--dtype half", "--dtype half is not supported"),
            ("--kv-cache-dtype fp8_e5m2", "use fp8"),
            ("--hf-token secret", "HF_TOKEN"),
            ("--api-key=secret", "--api-key-file"),
            ("--speculative_config.method=secret", "--speculative-tokens"),
            ("--max-model-depth=secret", "--max-model-depth is not supported"),
            ("--swap-space", "needs a value"),
            ("--max-modle-len 5", "--max-model-len"),
        ] {
            let error = parse::<Serving>(line).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{line}: {error}");
        }
    }

    #[test]
    fn commands_that_serve_no_model_take_only_the_spellings() {
        assert!(parse::<Other>("--dry_run").unwrap().0.dry_run);
        assert!(parse::<Other>("--trust-remote-code").unwrap_err().contains("unexpected argument"));
    }
}
