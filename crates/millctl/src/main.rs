//! The `millctl` program. Its commands are in the library.

use std::process::ExitCode;

use millctl::Cli;

fn main() -> ExitCode {
    millctl::main(Cli::from_env())
}
