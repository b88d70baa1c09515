//! `millctl completion`: what a shell needs to complete our command lines.

use anyhow::Result;
use clap::{Args, CommandFactory};
use clap_complete::{Shell, generate};

use super::Cli;
use super::output::write_out;

#[derive(Args, Clone, Copy, Debug)]
#[command(
    after_help = "Example:\n  millctl completion bash > ~/.local/share/bash-completion/completions/millctl\n  millctl completion zsh > ~/.zfunc/_millctl\n  millctl completion fish > ~/.config/fish/completions/millctl.fish"
)]
pub struct Completion {
    /// The shell
    shell: Shell,
}

pub fn run(Completion { shell }: Completion) -> Result<()> {
    let mut script = Vec::new();
    generate(shell, &mut Cli::command(), "millctl", &mut script);
    write_out(&String::from_utf8_lossy(&script)).map(drop)
}
