//! `millctl serve --config FILE`: a YAML file of flags, as vLLM reads it with PyYAML.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::error::ErrorKind;
use clap::{Command, CommandFactory};
use millrace_files::escape::terminal_lines;
use millrace_options::flags::{is_known, is_switch, try_parse_from};
use serde_json::{Map, Value};

use crate::Cli;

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
    let Expansion { keys, notes } = expand(&mut words, &path)
        .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, terminal_lines(&format!("{error:#}\n"))))?;
    let (cli, more) = try_parse_from(words).map_err(|error| with_origin(error, &path, &keys))?;
    Ok((cli, [notes, more].concat()))
}

pub(crate) fn config_path(words: &[OsString]) -> Option<String> {
    let mut words = words.iter().skip(1).map(|word| word.to_string_lossy());
    words.next().filter(|command| command == "serve")?;
    let flag = words.find(|word| word == "--config" || word.starts_with("--config="))?;
    flag.strip_prefix("--config=").map(str::to_owned).or_else(|| words.next().map(Into::into))
}

/// Adds the flags that `words` lacks.
fn expand(words: &mut Vec<OsString>, path: &str) -> Result<Expansion> {
    let text = millrace_files::text::read(Path::new(path)).context("--config")?;
    ensure!(!text.trim().is_empty(), "--config {path}: the file is empty; write `{{}}` into it if it should set nothing");
    let config = read_yaml(&text, false).with_context(|| format!("--config {path}"))?;
    let mut with_booleans = read_yaml(&text, true).with_context(|| format!("--config {path}"))?;
    let names_model = words.get(2).is_some_and(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let given: Vec<String> =
        words.iter().filter_map(|word| Some(flag_of(word.to_str()?.strip_prefix("--")?.split('=').next()?))).collect();
    ensure!(given.iter().filter(|name| *name == "config").count() == 1, "--config takes one file");
    let (cli, mut added, mut expansion) = (Cli::command(), Vec::new(), Expansion::default());
    let serve = cli.find_subcommand("serve").context("there is no serve command")?;
    if config.is_empty() {
        expansion.notes.push(format!("--config {path} sets nothing"));
    }
    for (key, mut value) in config {
        let name = flag_of(&key);
        // Inside a JSON value, `no` is a boolean. As the name of a model, it is text.
        if value.is_object() || name.contains('.') {
            value = with_booleans.remove(&key).unwrap_or(value);
        }
        if !(given.contains(&name) || name == "model" && names_model) {
            let is_off = is_switch(serve, &name) && !value.is_null();
            let flags = words_of(serve, &name, value).with_context(|| format!("--config {path}: {key}"))?;
            if flags.is_empty() && !is_off {
                expansion.notes.push(format!("--config {path}: {key} is ignored: it has no value"));
            }
            // A list would take the model's name for one of its values.
            let at = if name == "model" { 0 } else { added.len() };
            added.splice(at..at, flags.into_iter().map(OsString::from));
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
    // A switch may have its boolean in quotes.
    if is_switch(serve, name) {
        value = serde_saphyr::from_str(&text(&value)).map_or(value, Value::Bool);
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

/// With `reads_words`, an unquoted `yes`, `no`, `on` or `off` is a boolean, as in YAML 1.1. Otherwise it is text.
fn read_yaml(text: &str, reads_words: bool) -> Result<Map<String, Value>> {
    let options = serde_saphyr::options! {
        strict_booleans: !reads_words,
        // A key such as 0123 or 12_34 must keep its spelling.
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        // The lines around an error may hold a key.
        with_snippet: false,
    };
    let config: Option<Map<String, Value>> =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| anyhow!("{error}"))?;
    Ok(config.unwrap_or_default())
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
