//! The load harness; see `docs/load.md`.

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use millload::command::{Arguments, main as run};

fn main() -> ExitCode {
    if let [flag, shell] = &std::env::args_os().skip(1).collect::<Vec<_>>()[..]
        && flag == "--completion"
        && let Some(shell) = shell.to_str().and_then(|shell| shell.parse::<clap_complete::Shell>().ok())
    {
        clap_complete::generate(shell, &mut Arguments::command(), "millload", &mut std::io::stdout());
        return ExitCode::SUCCESS;
    }
    match run(&Arguments::parse()) {
        Ok(verdict) => verdict.into(),
        Err(error) => {
            eprintln!("millload: {error:#}");
            ExitCode::from(2)
        }
    }
}
