//! Fits every program's help to the terminal. clap wraps prose, but no usage line, and it wraps an example where a shell would end it.

use std::ffi::OsString;
use std::os::fd::AsFd;

use clap::error::ErrorKind;
use clap::{Arg, Command};

/// The width of help without `COLUMNS`, unless the terminal is narrower.
const COLUMNS_DEFAULT: usize = 100;
const USAGE_TITLE: &str = "Usage: ";
const USAGE_BREAK: Break = Break { after: &[' ', '|'], end: "", indent: USAGE_TITLE.len() + 2 };
const EXAMPLE_BREAK: Break = Break { after: &[' '], end: " \\", indent: 4 };

/// If `error` is the help that `words` ask of `command`, that help at the terminal's width. Any other error is returned as it is.
///
/// The `-h` of a command that hides flags from it is one list, which ends by naming `--help`.
#[must_use]
pub fn fit_help(error: clap::Error, command: fn() -> Command, words: &[OsString]) -> clap::Error {
    if !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand) {
        return error;
    }
    let is_short = words.iter().find(|word| *word == "-h" || *word == "--help").is_some_and(|word| word == "-h");
    Page { columns: columns(), is_short }.fit(command()).try_get_matches_from(words).err().unwrap_or(error)
}

fn columns() -> usize {
    let stated = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok()).filter(|columns| *columns > 0);
    // Through a pager, only standard error is the terminal.
    let terminal = terminal_columns(std::io::stdout()).or_else(|| terminal_columns(std::io::stderr()));
    stated.unwrap_or(COLUMNS_DEFAULT).min(terminal.unwrap_or(usize::MAX))
}

fn terminal_columns(stream: impl AsFd) -> Option<usize> {
    rustix::termios::tcgetwinsize(stream).ok().map(|size| usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// The help that was asked for.
#[derive(Clone, Copy)]
struct Page {
    columns: usize,
    is_short: bool,
}

impl Page {
    fn fit(self, root: Command) -> Command {
        // Only a built command knows its full name, and a built one cannot be changed.
        let mut built = root.clone();
        built.build();
        self.fit_tree(root, &mut built).term_width(self.columns)
    }

    fn fit_tree(self, command: Command, built: &mut Command) -> Command {
        let command = self.fit_examples(self.fit_usage(command, built)).mut_args(with_long_layout);
        let is_summary = self.is_short && command.get_arguments().any(Arg::is_hide_short_help_set);
        let command = if is_summary { summary(command) } else { command };
        command.mut_subcommands(|below| {
            let built = built.find_subcommand_mut(below.get_name()).expect("building keeps every subcommand");
            self.fit_tree(below, built)
        })
    }

    fn fit_usage(self, command: Command, built: &mut Command) -> Command {
        let usage = built.render_usage().to_string();
        let fitted = usage.lines().map(|line| USAGE_BREAK.apply(line, self.columns)).collect::<Vec<_>>().join("\n");
        // An override loses clap's colours.
        if fitted == usage { command } else { command.override_usage(fitted.trim_start_matches(USAGE_TITLE).to_owned()) }
    }

    /// An example is a line that is indented by two spaces.
    fn fit_examples(self, command: Command) -> Command {
        let text = command.get_after_long_help().filter(|_| !self.is_short).or(command.get_after_help());
        let Some(text) = text.map(ToString::to_string) else { return command };
        let is_example = |line: &str| line.starts_with("  ") && !line.starts_with("   ");
        let fit = |line: &str| if is_example(line) { EXAMPLE_BREAK.apply(line, self.columns) } else { line.to_owned() };
        command.after_help(text.lines().map(fit).collect::<Vec<_>>().join("\n")).after_long_help(None::<&str>)
    }
}

/// Scripts look for `[env: NAME` in `--help`. In clap's long layout that has a line of its own, so it is never broken.
fn with_long_layout(arg: Arg) -> Arg {
    match arg.get_help().filter(|_| arg.get_env().is_some() && arg.get_long_help().is_none()).cloned() {
        Some(help) => arg.long_help(help),
        None => arg,
    }
}

fn summary(command: Command) -> Command {
    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let command = command.after_help(format!("{examples}\n\nThese are the common flags. --help lists all, in groups."));
    command.mut_args(|arg| arg.help_heading(None::<&str>).hide_env(true))
}

/// How a command line continues on the next line.
struct Break {
    /// The characters after which it may.
    after: &'static [char],
    end: &'static str,
    indent: usize,
}

impl Break {
    fn apply(&self, text: &str, columns: usize) -> String {
        let width = |text: &str| text.chars().count();
        if width(text) <= columns {
            return text.to_owned();
        }
        let (mut done, mut line) = (String::new(), String::new());
        for piece in self.pieces(text) {
            if !line.trim().is_empty() && width(&line) + width(piece.trim_end()) + self.end.len() > columns {
                done.extend([line.trim_end(), self.end, "\n"]);
                line = " ".repeat(self.indent);
            }
            line.push_str(&piece);
        }
        done + &line
    }

    /// The words of `text`, with a flag and its value as one, and a quotation as one.
    fn pieces(&self, text: &str) -> Vec<String> {
        let is_flag = |word: &str| word.trim_start_matches('<').starts_with('-');
        let lacks_value = |piece: &str| is_flag(piece) && piece.find(' ') == Some(piece.len() - 1);
        let mut pieces: Vec<String> = Vec::new();
        for word in text.split_inclusive(self.after) {
            match pieces.last_mut() {
                Some(last) if last.matches('\'').count() % 2 == 1 || lacks_value(last) && !is_flag(word) => last.push_str(word),
                _ => pieces.push(word.to_owned()),
            }
        }
        pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_example_breaks_as_a_shell_continues_it() {
        let example = "  run plan --wait --out results --faults 'kill a; kill b'";
        assert_eq!(EXAMPLE_BREAK.apply(example, example.len()), example);
        assert_eq!(EXAMPLE_BREAK.apply(example, 30), "  run plan --wait \\\n    --out results \\\n    --faults 'kill a; kill b'");
    }

    #[test]
    fn a_usage_line_breaks_between_alternatives() {
        let usage = "Usage: evict <--prompt <PROMPT>|--all|--tenant <TENANT>>";
        assert_eq!(USAGE_BREAK.apply(usage, 40), "Usage: evict <--prompt <PROMPT>|--all|\n         --tenant <TENANT>>");
    }
}
