//! `millctl serve --config FILE`: a YAML file of flags, as vLLM reads it with PyYAML.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use clap::error::ErrorKind;
use clap::{Command, CommandFactory};
use millrace_net::flags::{is_known, is_switch, try_parse_from};
use serde_json::{Map, Value};

use crate::Cli;

/// Booleans in YAML 1.1, which PyYAML reads. To our parser they are strings.
const TRUE_WORDS: [&str; 6] = ["yes", "Yes", "YES", "on", "On", "ON"];
const FALSE_WORDS: [&str; 6] = ["no", "No", "NO", "off", "Off", "OFF"];
/// Marks those words where they were quoted, which the parser does not tell. A private-use character.
const QUOTED: char = '\u{e000}';

/// A flag with one of these in its name guards the API, or is a misspelling of one that does.
const SECURITY_WORDS: [&str; 7] = ["api", "key", "tls", "ssl", "auth", "cert", "tenant"];
const SECURITY_FLAGS: [&str; 7] =
    ["api-key", "api-key-file", "admin-key-file", "tls-cert", "tls-key", "ssl-certfile", "ssl-keyfile"];

/// What a file has added to a command line.
#[derive(Default)]
struct Expansion {
    keys: Vec<String>,
    notes: Vec<String>,
}

/// Parses a command line with the flags of its file, if it names one. Also returns a note for each flag that was ignored.
pub fn parse(mut words: Vec<OsString>) -> Result<(Cli, Vec<String>), clap::Error> {
    let Some(path) = config_path(&words) else { return try_parse_from(words) };
    let Expansion { keys, notes } =
        expand(&mut words, &path).map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error:#}\n")))?;
    let (cli, more) = try_parse_from(words).map_err(|error| with_origin(error, &path, &keys))?;
    Ok((cli, [notes, more].concat()))
}

pub fn config_path(words: &[OsString]) -> Option<String> {
    let mut words = words.iter().skip(1).map(|word| word.to_string_lossy());
    words.next().filter(|command| command == "serve")?;
    let flag = words.find(|word| word == "--config" || word.starts_with("--config="))?;
    flag.strip_prefix("--config=").map(str::to_owned).or_else(|| words.next().map(Into::into))
}

/// Adds the flags that `words` lacks.
fn expand(words: &mut Vec<OsString>, path: &str) -> Result<Expansion> {
    let text = millrace_files::text::read(Path::new(path)).context("--config")?;
    ensure!(!text.trim().is_empty(), "--config {path}: the file is empty; write `{{}}` into it if it should set nothing");
    let config: Option<Map<String, Value>> =
        yaml_serde::from_str(&mark_quoted(text)).with_context(|| format!("--config {path}"))?;
    let names_model = words.get(2).is_some_and(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let given: Vec<String> =
        words.iter().filter_map(|word| Some(flag_of(word.to_str()?.strip_prefix("--")?.split('=').next()?))).collect();
    ensure!(given.iter().filter(|name| *name == "config").count() == 1, "--config takes one file");
    let (cli, mut added, mut expansion) = (Cli::command(), Vec::new(), Expansion::default());
    let serve = cli.find_subcommand("serve").context("there is no serve command")?;
    if config.as_ref().is_none_or(Map::is_empty) {
        expansion.notes.push(format!("--config {path} sets nothing"));
    }
    for (key, value) in config.unwrap_or_default() {
        let name = flag_of(&key);
        if !(given.contains(&name) || name == "model" && names_model) {
            let is_off = is_switch(serve, &name) && !value.is_null();
            let flags = words_of(serve, &name, value).with_context(|| format!("--config {path}: {key}"))?;
            if flags.is_empty() && !is_off {
                expansion.notes.push(format!("--config {path}: {key} is ignored: it has no value"));
            }
            // A list would take the model's name for one of its values.
            let at = if name == "model" { 0 } else { added.len() };
            added.splice(at..at, flags.into_iter().map(|word| OsString::from(word.replace(QUOTED, ""))));
            expansion.keys.push(key);
        }
    }
    let at = 2 + usize::from(names_model);
    words.splice(at..at, added);
    Ok(expansion)
}

/// What follows a dot is a JSON key, which keeps its underscores.
fn flag_of(key: &str) -> String {
    let (name, path) = key.split_at(key.find('.').unwrap_or(key.len()));
    name.replace('_', "-") + path
}

fn words_of(serve: &Command, name: &str, mut value: Value) -> Result<Vec<String>> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if is_switch(serve, name) {
        value = text(&value).replace(QUOTED, "").parse().map_or(value, Value::Bool);
        value = value.as_str().and_then(|word| boolean(word.trim_end_matches(QUOTED))).map_or(value, Value::Bool);
    } else if value.is_object() || name.contains('.') {
        read_booleans(&mut value);
    }
    let is_empty = |value: &Value| matches!(value, Value::Null | Value::Bool(false)) || value == "";
    let lacks_value = value.as_array().map_or(is_empty(&value), |items| items.is_empty() || items.iter().any(is_empty));
    let negation = format!("no-{name}");
    let has_negation = name == "enable-chunked-prefill" || serve.get_arguments().any(|arg| arg.get_long() == Some(&negation));
    let is_about_security = SECURITY_WORDS.iter().any(|word| name.to_ascii_lowercase().contains(word));
    Ok(match &value {
        _ if name == "config" => bail!("a configuration file cannot name another"),
        _ if lacks_value && SECURITY_FLAGS.contains(&name) => {
            bail!("it has no value, which would leave the API open; give one, or remove it")
        }
        _ if lacks_value && is_about_security && !name.contains('.') && !is_known(serve, name) => bail!("there is no such flag"),
        Value::Bool(_) | Value::Array(_) if name.contains('.') => vec![format!("--{name}={value}")],
        Value::Bool(true) => vec![format!("--{name}")],
        Value::Bool(false) if has_negation => vec![format!("--{negation}")],
        Value::Bool(false) | Value::Null => Vec::new(),
        _ if is_switch(serve, name) => bail!("expected true or false"),
        Value::Array(items) if items.is_empty() => Vec::new(),
        Value::Array(items) => [format!("--{name}")].into_iter().chain(items.iter().map(text)).collect(),
        value => vec![format!("--{name}={}", text(value))],
    })
}

fn mark_quoted(text: String) -> String {
    let quoted = TRUE_WORDS.iter().chain(&FALSE_WORDS).flat_map(|word| [(word, '"'), (word, '\'')]);
    quoted
        .fold(text, |text, (word, quote)| text.replace(&format!("{quote}{word}{quote}"), &format!("{quote}{word}{QUOTED}{quote}")))
}

fn boolean(word: &str) -> Option<bool> {
    (TRUE_WORDS.contains(&word) || FALSE_WORDS.contains(&word)).then(|| TRUE_WORDS.contains(&word))
}

fn read_booleans(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(read_booleans),
        Value::Array(items) => items.iter_mut().for_each(read_booleans),
        _ => value.as_str().and_then(boolean).into_iter().for_each(|is_on| *value = is_on.into()),
    }
}

/// Says which of the flags that an error names came from the file.
fn with_origin(error: clap::Error, path: &str, keys: &[String]) -> clap::Error {
    let text = error.to_string();
    let problems = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    let named: Vec<&str> =
        problems.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').filter_map(|word| word.strip_prefix("--")).collect();
    // clap gives a flag its main name, whichever was used.
    let cli = Cli::command();
    let args = || cli.find_subcommand("serve").into_iter().flat_map(Command::get_arguments);
    let is_named = |key: &&str| {
        let name = flag_of(key.split('.').next().unwrap_or_default());
        let main =
            args().find(|arg| arg.get_all_aliases().is_some_and(|all| all.contains(&name.as_str()))).and_then(clap::Arg::get_long);
        named.contains(&name.as_str()) || main.is_some_and(|main| named.contains(&main))
    };
    let keys: Vec<&str> = keys.iter().map(String::as_str).filter(is_named).collect();
    if keys.is_empty() || !error.use_stderr() {
        return error;
    }
    clap::Error::raw(error.kind(), format!("{problems}\n\n--config {path} sets {}.\n", keys.join(", ")))
}
