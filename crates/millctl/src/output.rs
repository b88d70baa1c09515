//! How every command asks, prints, waits and changes things. A command file holds its questions and their columns, and nothing of
//! this.
//!
//! A question is three things: flags with [`Ask`] flattened into them, the columns and lines that people see, and one call:
//! ```ignore
//! const FIELDS: &[Field<Member>] = &[Field::new("ID", |member| cell(member.id)), Field::wide("PID", |member| optional(member.pid))];
//! fn members(list: &MemberList) -> Page {
//!     Page::new().rows(FIELDS, &list.members)
//! }
//! Members::List(ask) => ask.show(Request::MembersList, members).await,
//! ```
//! `show` asks any replica, prints as `-o` says, and with `-w` goes on for ever. Requests and responses are those of [`millrace_admin`].
//!
//! A change has [`Change`] flattened: `change.apply("cordon decode-1", request, page)` says the plan and sends nothing under `--dry-run`.
//! What takes time has [`Wait`] flattened: `wait.until("it is not drained", async || Ok(Ok(done) or Err(missing)))` looks again until done or
//! `--timeout` (exit 7). [`Line::with`] is for commands that ask several things; [`Shape`] for those that ask nobody.
//!
//! The kind of a coordinator's error decides the exit code: see [`Exit`].

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use millrace_admin::Request;
use millrace_files::escape;
use millrace_telemetry::tell;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::ask::{self, Asker};
use super::context::{Reach, Resolve, Which, WhichToChange};
use super::exit::Exit;
use super::table::Page;

/// The version of the JSON and YAML that is printed.
pub(crate) const API_VERSION: &str = "admin/v1";
/// Time between two looks of `--wait`.
const LOOK_PAUSE: Duration = Duration::from_millis(200);
/// Homes the cursor and clears the screen below it.
const REDRAW: &str = "\x1b[H\x1b[2J";

/// How an answer is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A table.
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// KIND/NAME of each object, one a line, for scripts.
    Name,
}

/// The flag of a command that asks nobody.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Shape {
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Format,
}

/// The flags of a question.
#[derive(Args, Clone, Debug)]
pub struct Ask {
    #[command(flatten)]
    pub(super) which: Which,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// Make a linearizable read, which needs a quorum
    #[arg(long)]
    pub fresh: bool,
    /// Poll, and print what changes
    #[arg(short, long)]
    pub watch: bool,
    /// Seconds between polls of --watch
    #[arg(long, default_value_t = 2.0, value_name = "SECONDS", requires = "watch", value_parser = seconds)]
    pub interval: f64,
}

/// The flags of a change.
#[derive(Args, Clone, Debug)]
pub struct Change {
    #[command(flatten)]
    pub(super) which: WhichToChange,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// Print what would be done, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// The flags of what takes time.
#[derive(Args, Clone, Copy, Debug)]
pub struct Wait {
    /// Wait until it is done
    #[arg(long)]
    pub wait: bool,
    /// Timeout of --wait, in seconds
    #[arg(long, default_value_t = 60.0, value_name = "SECONDS", value_parser = seconds)]
    pub timeout: f64,
}

pub(super) fn seconds(text: &str) -> Result<f64, String> {
    let seconds: f64 = text.parse().map_err(|e| format!("{e}"))?;
    // A year is beyond anybody's patience, and far below what a duration holds.
    if (0.05..=31_536_000.0).contains(&seconds) { Ok(seconds) } else { Err("expected 0.05 seconds to a year".into()) }
}

/// A cluster, and a line to it.
pub struct Line {
    /// Which one it is.
    pub reach: Reach,
    asker: Asker,
    /// What is asked must be vouched for by a quorum.
    fresh: bool,
}

impl Line {
    /// Does `work` over a line to the cluster, and says goodbye. Connects to nobody before something is asked.
    pub async fn with<T>(which: &impl Resolve, work: impl AsyncFnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let reach = which.resolve()?;
        let mut line = Self { asker: Asker::to(&reach)?, reach, fresh: false };
        let done = work(&mut line).await;
        line.asker.close().await;
        done
    }

    /// Asks any replica, and reads the response that the request names.
    pub async fn ask<Response: DeserializeOwned>(&mut self, request: &Request) -> Result<Response> {
        Ok(ask::read(&self.asker.ask_encoded(&request.encode(self.fresh)).await?)?)
    }

    /// Opens a line for one request.
    pub(crate) async fn ask_once<Response: DeserializeOwned>(which: &impl Resolve, request: &Request) -> Result<Response> {
        Self::with(which, async |line| line.ask(request).await).await
    }
}

impl Ask {
    /// Asks one question and prints the answer, once or for ever; `page` is what people see of it.
    pub async fn show<Response: Serialize + DeserializeOwned>(
        &self,
        request: Request,
        page: impl Fn(&Response) -> Page,
    ) -> Result<()> {
        self.show_of(async |line: &mut Line| line.ask(&request).await, page).await.map(drop)
    }

    /// [`Ask::show`] of what `question` makes of one or several answers. Gives the last.
    pub(crate) async fn show_of<Shown: Serialize>(
        &self,
        mut question: impl AsyncFnMut(&mut Line) -> Result<Shown>,
        page: impl Fn(&Shown) -> Page,
    ) -> Result<Shown> {
        let mut printer = Printer::new(self.shape.output, self.watch);
        Line::with(&self.which, async |line| {
            line.fresh = self.fresh;
            let mut answer = question(line).await?;
            while printer.print(&serde_json::to_value(&answer)?, &page(&answer))? && self.watch {
                answer = loop {
                    tokio::time::sleep(Duration::from_secs_f64(self.interval)).await;
                    match question(line).await {
                        Ok(answer) => break answer,
                        Err(error) => tell(&format!("millctl: {error:#}; asking again")),
                    }
                };
            }
            Ok(answer)
        })
        .await
    }
}

impl Change {
    /// Does what `plan` says by asking `request`, and prints the answer; or says the plan only.
    pub async fn apply<Response: Serialize + DeserializeOwned>(
        &self,
        plan: &str,
        request: Request,
        page: impl Fn(&Response) -> Page,
    ) -> Result<()> {
        if self.dry_run {
            return self.plan(plan);
        }
        let answer: Response = Line::ask_once(&self.which, &request).await?;
        self.shape.print(&answer, &page(&answer))
    }

    pub fn plan(&self, plan: &str) -> Result<()> {
        self.shape.print(&json!({"dry_run": true, "plan": plan}), &Page::new().line(format_args!("would {plan}")))
    }
}

impl Wait {
    /// Looks until there is an answer; says on standard error what is awaited whenever that changes. `look` gives what is still
    /// missing as `Err(reason)` inside of `Ok`. When the time is up, `what` says what is not as it should be.
    pub async fn until<T>(&self, what: &str, mut look: impl AsyncFnMut() -> Result<Result<T, String>>) -> Result<T> {
        let until = Instant::now() + Duration::from_secs_f64(self.timeout);
        let mut told = String::new();
        loop {
            let missing = match look().await? {
                Ok(done) => return Ok(done),
                Err(missing) => missing,
            };
            if Instant::now() >= until {
                return Err(Exit::Timeout.error(format!("{what} after {} s: {missing}", self.timeout)));
            }
            if missing != told {
                tell(&format!("waiting: {missing}"));
                told = missing;
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }
}

impl Shape {
    /// Prints one answer; `page` is what people see of it.
    pub fn print(self, answer: &impl Serialize, page: &Page) -> Result<()> {
        Printer::new(self.output, false).print(&serde_json::to_value(answer)?, page).map(drop)
    }
}

/// Prints answers one after the other.
struct Printer {
    format: Format,
    watch: bool,
    terminal: bool,
    colour: bool,
    last: Option<String>,
}

impl Printer {
    fn new(format: Format, watch: bool) -> Self {
        let terminal = std::io::stdout().is_terminal();
        Self { format, watch, terminal, colour: terminal && colours_wanted(), last: None }
    }

    /// Prints an answer, unless it is what was printed last; `false` when nobody reads any more.
    fn print(&mut self, answer: &Value, page: &Page) -> Result<bool> {
        let text = self.text(answer, page)?;
        if self.last.as_ref() == Some(&text) {
            return Ok(true);
        }
        let redraw = self.watch && self.terminal && matches!(self.format, Format::Table | Format::Wide);
        let written = if redraw { write_out(&format!("{REDRAW}{text}")) } else { write_out(&text) };
        self.last = Some(text);
        written
    }

    fn text(&self, answer: &Value, page: &Page) -> Result<String> {
        // Scripts may rely on sorted keys.
        let mut sorted = answer.clone();
        sorted.sort_all_objects();
        let versioned = Versioned { version: API_VERSION, fields: &sorted };
        Ok(match self.format {
            Format::Table => page.render(false, self.colour),
            Format::Wide => page.render(true, self.colour),
            // One document a line, so that a program can read them as they come.
            Format::Json if self.watch => escape::json(&serde_json::to_string(&versioned).context("writing JSON")?) + "\n",
            Format::Json => escape::json(&serde_json::to_string_pretty(&versioned).context("writing JSON")?) + "\n",
            Format::Yaml => {
                let start = if self.watch { "---\n" } else { "" };
                start.to_owned() + &yaml_serde::to_string(&versioned).context("writing YAML")?
            }
            Format::Name => page.names.iter().map(|name| format!("{name}\n")).collect(),
        })
    }
}

/// An object with the version before its own fields.
#[derive(Serialize)]
struct Versioned<'a> {
    #[serde(rename = "apiVersion")]
    version: &'static str,
    #[serde(flatten)]
    fields: &'a Value,
}

/// Whether the user wants colours: <https://no-color.org>.
pub(crate) fn colours_wanted() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()) && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Writes to standard output; `false` when nobody reads any more.
pub(crate) fn write_out(text: &str) -> Result<bool> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        // A reader such as `head` may have enough.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error).context("standard output"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::table::{Column, column, wide};
    use super::*;

    const COLUMNS: &[Column] = &[column("NAME", "name"), wide("PID", "pid")];

    fn text(format: Format, watch: bool) -> String {
        let printer = Printer { format, watch, terminal: false, colour: false, last: None };
        let one = json!({"name": "a", "pid": 7, "shown to nobody": true});
        printer.text(&one, &Page::new().table(COLUMNS, [&one]).named("one", "name", [&one])).unwrap()
    }

    #[test]
    fn an_answer_has_five_forms() {
        assert_eq!(text(Format::Table, false), "NAME\na\n");
        assert_eq!(text(Format::Wide, false), "NAME  PID\na       7\n");
        assert_eq!(text(Format::Name, false), "one/a\n");
        let json: Value = serde_json::from_str(&text(Format::Json, false)).unwrap();
        assert_eq!((&json["apiVersion"], &json["shown to nobody"]), (&json!(API_VERSION), &json!(true)));
        assert_eq!(text(Format::Json, true).lines().count(), 1);
        let yaml: Value = yaml_serde::from_str(&text(Format::Yaml, false)).unwrap();
        assert_eq!(yaml, json, "both say the same");
        assert!(text(Format::Yaml, false).starts_with("apiVersion: admin/v1\n"), "the version is first");
        assert!(text(Format::Yaml, true).starts_with("---\n"));
    }

    #[tokio::test]
    async fn waiting_ends_with_the_answer_or_with_the_time() {
        let wait = Wait { wait: true, timeout: 60.0 };
        let mut looks = 0;
        let done = wait.until("it", async || {
            looks += 1;
            Ok(if looks < 3 { Err("not yet".to_owned()) } else { Ok(looks) })
        });
        assert_eq!(done.await.unwrap(), 3);
        let never = Wait { wait: true, timeout: 0.05 };
        let error = never.until("it is not drained", async || Ok(Err::<(), _>("3 requests".into()))).await.unwrap_err();
        assert_eq!(Exit::of(&error), Exit::Timeout);
        assert!(error.to_string().contains("it is not drained after 0.05 s: 3 requests"), "{error}");
        let broken = wait.until("it", async || -> Result<Result<(), String>> { Err(Exit::NotFound.error("gone")) }).await;
        assert_eq!(Exit::of(&broken.unwrap_err()), Exit::NotFound);
    }

    #[test]
    fn seconds_are_bounded() {
        assert_eq!(seconds("0.5"), Ok(0.5));
        for bad in ["0", "-1", "nan", "inf", "1e300", "x"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
    }
}
