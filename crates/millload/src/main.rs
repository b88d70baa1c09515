//! The load harness; see `docs/load.md` and `docs/sizing.md`.

// Unlike the standard ones, these macros escape control characters, and do not panic on a closed pipe.
#[allow(unused_imports)]
#[macro_use(eprint, eprintln, print, println)]
extern crate millrace_files;

mod planner;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Subcommand};
use millload::command::{Arguments, main as run};
use millrace_options::flags::fit_help;

use crate::planner::Planner;

fn main() -> ExitCode {
    let command = || Planner::augment_subcommands(Arguments::command());
    let words: Vec<_> = std::env::args_os().collect();
    if let [_, flag, shell] = &words[..]
        && flag == "--completion"
        && let Some(shell) = shell.to_str().and_then(|shell| shell.parse::<clap_complete::Shell>().ok())
    {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command(), "millload", &mut script);
        print!("{}", String::from_utf8_lossy(&script));
        return ExitCode::SUCCESS;
    }
    let matches = command().try_get_matches_from(&words).unwrap_or_else(|error| fit_help(error, command, &words).exit());
    let result = match matches.subcommand_name().is_some_and(Planner::has_subcommand) {
        true => Planner::from_arg_matches(&matches).map(|planner| planner.main()),
        false => Arguments::from_arg_matches(&matches).map(|arguments| run(&arguments)),
    };
    match result.unwrap_or_else(|usage| usage.exit()) {
        Ok(verdict) => verdict.into(),
        Err(error) => {
            eprintln!("millload: {error:#}");
            ExitCode::from(2)
        }
    }
}
