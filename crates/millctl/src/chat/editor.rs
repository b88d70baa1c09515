//! Reads the chat's messages and commands from a terminal, with line editing. The history is not saved, because it holds prompts.

use std::io::{self, IsTerminal};

use anyhow::{Context, Result};
use millrace_telemetry::tell;
use rustyline::error::ReadlineError;
use rustyline::{Behavior, Config, DefaultEditor};

const HISTORY_LINES_MAX: usize = 1000;
const HELP: &str = "\
/clear           start a new conversation
/bye, /exit      exit; so does Ctrl-D
Ctrl-C           stop the answer, or discard the line
Up, Down         recall earlier messages; Ctrl-R searches them
Ctrl-V Ctrl-J    begin a new line; pasted lines stay one message";

pub(super) enum Input {
    Message(String),
    Clear,
    Exit,
}

pub(super) struct Editor(DefaultEditor);

impl Editor {
    pub(super) fn open() -> Result<Self> {
        // A redirected standard output gets only the model's output.
        let behavior = if io::stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm };
        let config = Config::builder().behavior(behavior).auto_add_history(true).max_history_size(HISTORY_LINES_MAX)?.build();
        Ok(Self(DefaultEditor::with_config(config).context("the terminal")?))
    }

    /// Prompts until there is something for the chat to do.
    pub(super) fn read(&mut self) -> Result<Input> {
        loop {
            let line = match self.0.readline("> ") {
                Err(ReadlineError::Eof) => return Ok(Input::Exit),
                Err(ReadlineError::Interrupted) => {
                    tell("Ctrl-D or /bye exits.");
                    continue;
                }
                line => line.context("reading the terminal")?,
            };
            match line.trim() {
                "" => {}
                "/clear" => return Ok(Input::Clear),
                "/bye" | "/exit" | "/quit" => return Ok(Input::Exit),
                "/help" | "/?" => tell(HELP),
                word if is_command(word) => tell(&format!("{word} is not a command; /help lists them.")),
                // Pasted code keeps the indentation of its first line.
                text if text.contains('\n') => return Ok(Input::Message(line.trim_end().trim_start_matches('\n').into())),
                text => return Ok(Input::Message(text.into())),
            }
        }
    }
}

/// Paths such as `/etc/hosts`, and sentences that begin with one, are messages.
fn is_command(text: &str) -> bool {
    text.strip_prefix('/').is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_alphabetic()))
}
