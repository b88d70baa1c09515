//! `millctl config`: the cluster's settings.
//!
//! `set` changes what it names, whatever others change meanwhile. With `--if-version` the log compares the version, and whoever comes too
//! late is told (exit 6).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::config::{Changes, ConfigRequest, Setting, SettingChange, Settings};
use millrace_telemetry::tell;
use serde_json::Value;

use super::context::Reach;
use super::exit::Exit;
use super::local::port_guard;
use super::output::{Ask, Change, Line};
use super::table::{Field, Page, Tone, cell, text};

#[derive(Subcommand, Debug)]
pub(super) enum Config {
    /// Show all settings, or one
    #[command(after_help = "Example:\n  millctl config get slo.ttft_ms -o wide")]
    Get {
        /// The setting; all if absent
        key: Option<String>,
        #[command(flatten)]
        ask: Ask,
    },
    /// Change settings atomically; an empty value restores the default
    #[command(after_help = "Example:\n  millctl config set slo.ttft_ms=500 slo.tpot_ms=50 --dry-run")]
    Set {
        /// KEY=VALUE; an empty value restores the default
        #[arg(value_name = "KEY=VALUE", required_unless_present = "file")]
        values: Vec<String>,
        /// A file of KEY = VALUE lines; # begins a comment
        #[arg(short, long)]
        file: Option<PathBuf>,
        /// Only if the settings still have this version
        #[arg(long)]
        if_version: Option<u64>,
        #[command(flatten)]
        change: Change,
    },
    /// Show the settings that differ from the defaults, or from a file
    #[command(after_help = "Example:\n  millctl config diff -f settings.conf")]
    Diff {
        /// A file of KEY = VALUE lines; the defaults if absent
        #[arg(short, long)]
        file: Option<PathBuf>,
        #[command(flatten)]
        ask: Ask,
    },
}

pub(super) async fn run(command: Config) -> Result<()> {
    match command {
        Config::Get { key, ask } => ask.show(Request::Config(ConfigRequest::Get { key }), settings).await,
        Config::Set { values, file, if_version, change } => {
            let mut wanted = file.as_deref().map(read).transpose()?.unwrap_or_default();
            for pair in &values {
                let (key, value) = parse(pair).map_err(|reason| Exit::Usage.error(reason))?;
                wanted.insert(key, value);
            }
            let request = Request::Config(ConfigRequest::Set { set: wanted, if_version, dry_run: change.dry_run });
            let set = async |line: &mut Line| {
                let done = line.ask(&request).await?;
                record_changes(&line.reach, &done);
                Ok(done)
            };
            let done = Line::with(&change.which, set).await?;
            change.shape.print(&done, &changes(&done))
        }
        Config::Diff { file, ask } => {
            let file = file.as_deref().map(read).transpose()?;
            let get = Request::Config(ConfigRequest::Get { key: None });
            let question = async |line: &mut Line| Ok(difference(&line.ask(&get).await?, file.as_ref()));
            ask.show_of(question, changes).await.map(drop)
        }
    }
}

fn record_changes(reach: &Reach, done: &Changes) {
    let Some(change) = done.changes.iter().find(|change| change.key == "auth.required") else { return };
    if !done.dry_run {
        record_auth(reach, change.new == true);
    }
}

/// Records a change of `auth.required` for the next start at once. The server would too, but it may be killed before it notices.
pub(crate) fn record_auth(reach: &Reach, is_required: bool) {
    if let Some((dir, api)) = reach.dir.as_ref().zip(reach.http.as_ref())
        && let Err(error) = port_guard::record_setting(dir, api.address, is_required)
    {
        tell(&format!("note: cannot record auth.required for the next start: {error:#}"));
    }
}

/// Each key and its value; `None` for its default.
pub type Wanted = BTreeMap<String, Option<String>>;

fn parse(pair: &str) -> Result<(String, Option<String>), String> {
    let (key, value) = pair.split_once('=').ok_or_else(|| format!("{pair:?} is not KEY=VALUE"))?;
    let (key, value) = (key.trim(), canonical(value.trim()));
    if key.is_empty() { Err(format!("{pair:?} names no key")) } else { Ok((key.into(), (!value.is_empty()).then(|| value.into()))) }
}

/// Removes enclosing quotes and lowercases booleans.
fn canonical(value: &str) -> &str {
    let value = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value);
    ["true", "false"].into_iter().find(|word| word.eq_ignore_ascii_case(value)).unwrap_or(value)
}

/// Settings of a file: `KEY = VALUE` lines; `#` begins a comment.
///
/// # Errors
/// Names the line that is wrong.
pub fn read(path: &Path) -> Result<Wanted> {
    let text = millrace_files::text::read(path)?;
    let mut wanted = Wanted::new();
    for (i, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let (key, value) = parse(line).map_err(|e| Exit::Usage.error(format!("{}:{}: {e}", path.display(), i + 1)))?;
        if wanted.insert(key.clone(), value).is_some() {
            return Err(Exit::Usage.error(format!("{}:{}: {key} is set twice", path.display(), i + 1)));
        }
    }
    Ok(wanted)
}

/// What must change for the settings to be those of the file, or of the defaults to be these.
fn difference(settings: &Settings, file: Option<&Wanted>) -> Changes {
    let mut changes = Vec::new();
    let mut change = |key: &str, old: &Value, new: &Value| {
        if old != new {
            changes.push(SettingChange { key: key.to_owned(), old: old.clone(), new: new.clone() });
        }
    };
    let mut unknown = file.cloned().unwrap_or_default();
    for Setting { key, value, default, .. } in &settings.settings {
        match (file, unknown.remove(key)) {
            (None, _) => change(key, default, value),
            (Some(_), Some(None)) => change(key, value, default),
            (Some(_), Some(Some(new))) => change(key, value, &serde_json::from_str(&new).unwrap_or(Value::String(new))),
            (Some(_), None) => {}
        }
    }
    for (key, value) in unknown {
        changes.push(SettingChange { key, old: Value::Null, new: value.into() });
    }
    Changes { version: settings.version, dry_run: false, changes }
}

const SETTINGS: &[Field<Setting>] = &[
    Field::new("KEY", |setting| cell(&setting.key)),
    Field::new("VALUE", |setting| cell(&setting.value).tone(if setting.changed { Tone::Warn } else { Tone::Plain })),
    Field::new("UNIT", |setting| cell(&setting.unit)),
    Field::new("DEFAULT", |setting| cell(&setting.default)),
    Field::wide("MIN", |setting| cell(setting.min)),
    Field::wide("MAX", |setting| cell(setting.max)),
    Field::new("MEANING", |setting| cell(&setting.doc)),
];

fn settings(Settings { version, settings }: &Settings) -> Page {
    let page = Page::new().line(format_args!("version {version}"));
    page.rows(SETTINGS, settings).with_names("setting", settings.iter().map(|setting| &setting.key))
}

const CHANGES: &[Field<SettingChange>] = &[
    Field::new("KEY", |change| cell(&change.key)),
    Field::new("OLD", |change| cell(text(&change.old))),
    Field::new("NEW", |change| cell(text(&change.new))),
];

fn changes(Changes { version, dry_run, changes }: &Changes) -> Page {
    if changes.is_empty() {
        return Page::new().line(format_args!("version {version}   no difference"));
    }
    let what = if *dry_run { "would change" } else { "changed" };
    let page = Page::new().line(format_args!("version {version}   {what}"));
    page.rows(CHANGES, changes).with_names("setting", changes.iter().map(|change| &change.key))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn settings_files_agree_however_they_were_saved() {
        let expected = Wanted::from([("slo.ttft_ms".into(), Some("1500".into())), ("auth.required".into(), Some("true".into()))]);
        for name in ["clean", "bom", "cr", "true-case"] {
            let path = format!("{}/../../tests/data/files/settings.{name}.conf", env!("CARGO_MANIFEST_DIR"));
            assert_eq!(read(path.as_ref()).unwrap(), expected, "{name}");
        }
        assert_eq!(parse("a = 'FALSE'"), Ok(("a".into(), Some("false".into()))));
    }

    #[test]
    fn pairs_and_files_are_read() {
        assert_eq!(parse("a.b = 3"), Ok(("a.b".into(), Some("3".into()))));
        assert_eq!(parse("a="), Ok(("a".into(), None)));
        assert!(parse("a").is_err() && parse("=3").is_err());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        std::fs::write(&path, "# all\nslo.ttft_ms = 5 # fast\n\nauth.required=true\n").unwrap();
        assert_eq!(read(&path).unwrap().len(), 2);
        for wrong in ["x\n", "a=1\na=2\n"] {
            std::fs::write(&path, wrong).unwrap();
            assert_eq!(Exit::of(&read(&path).unwrap_err()), Exit::Usage);
        }
    }

    #[test]
    fn a_difference_is_to_the_defaults_or_to_a_file() {
        let settings = json!({"version": 3, "settings": [
            {"key": "a", "value": 1, "default": 1}, {"key": "b", "value": 2, "default": 1}, {"key": "d", "value": 2, "default": 1}]});
        let settings = from_value(settings).unwrap();
        let changed = |key: &str, old: Value, new: Value| json!({"key": key, "old": old, "new": new});
        let to_defaults = json!([changed("b", json!(1), json!(2)), changed("d", json!(1), json!(2))]);
        assert_eq!(json!(difference(&settings, None).changes), to_defaults);
        let file = [("a", Some("7")), ("b", Some("2")), ("c", Some("x")), ("d", None)];
        let file = Wanted::from(file.map(|(key, value)| (key.to_owned(), value.map(str::to_owned))));
        let to_file = [changed("a", json!(1), json!(7)), changed("d", json!(2), json!(1)), changed("c", Value::Null, json!("x"))];
        assert_eq!(json!(difference(&settings, Some(&file)).changes), json!(to_file));
    }
}
