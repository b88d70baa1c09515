//! The `millctl` binary: the operator's tool. What it can do is in the `millctl` crate.

use std::process::ExitCode;

use coordinator::ctl::{self, Cli};

fn main() -> ExitCode {
    ctl::main(Cli::from_env())
}
