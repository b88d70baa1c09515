//! `millctl completion`: prints or installs the shell completions of Millrace's programs.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, CommandFactory};
use clap_complete::{Shell, generate};
use millrace_options::flags::COMPLETION_FLAG;
use millrace_telemetry::tell;

use super::Cli;
use super::exit::Exit;
use super::output::write_out;

const PROGRAMS: [&str; 6] = ["millctl", "coordinator", "prefill-node", "decode-node", "millproxy", "millload"];

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl completion bash --install\n  millctl completion zsh decode-node > _decode-node")]
pub struct Completion {
    /// The shell
    shell: Shell,
    /// The program [default: millctl; with --install, all that are installed beside it]
    #[arg(value_parser = PROGRAMS)]
    program: Option<String>,
    /// Write the scripts to this user's completion directory for bash, zsh or fish, and create it if needed
    #[arg(long)]
    install: bool,
}

pub fn run(Completion { shell, program, install }: Completion) -> Result<()> {
    if !install {
        return write_out(&script(shell, program.as_deref().unwrap_or("millctl"))?).map(drop);
    }
    let is_present = |name: &&str| beside(name).is_ok_and(|path| path.is_file());
    for program in program.as_deref().map_or_else(|| PROGRAMS.into_iter().filter(is_present).collect(), |name| vec![name]) {
        let (dir, file) = destination(shell, program)?;
        let (path, script) = (dir.join(file), script(shell, program)?);
        std::fs::create_dir_all(&dir).and_then(|()| std::fs::write(&path, script)).with_context(|| path.display().to_string())?;
        write_out(&format!("{}\n", path.display()))?;
    }
    if shell == Shell::Zsh {
        tell("add `fpath+=~/.zfunc` to ~/.zshrc, before compinit");
    }
    Ok(())
}

/// The other programs print their own, so that millctl need not link them.
fn script(shell: Shell, program: &str) -> Result<String> {
    let mut script = Vec::new();
    if program == "millctl" {
        generate(shell, &mut Cli::command(), program, &mut script);
    } else {
        let path = beside(program)?;
        let output =
            Command::new(&path).args([COMPLETION_FLAG, &shell.to_string()]).output().with_context(|| path.display().to_string())?;
        ensure!(output.status.success(), "{program} {COMPLETION_FLAG} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        script = output.stdout;
    }
    Ok(String::from_utf8_lossy(&script).into_owned())
}

fn beside(program: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe().context("finding this program's own file")?.with_file_name(program))
}

/// The directory in which the shell looks for a user's completions, and the file's name.
fn destination(shell: Shell, program: &str) -> Result<(PathBuf, String)> {
    let (base, below, file) = match shell {
        Shell::Bash => (millrace_files::dirs::data(), "bash-completion/completions", program.into()),
        Shell::Zsh => (std::env::home_dir(), ".zfunc", format!("_{program}")),
        Shell::Fish => (millrace_files::dirs::config(), "fish/completions", format!("{program}.fish")),
        _ => return Err(Exit::Usage.error("--install knows only bash, zsh and fish; redirect the script to a file instead")),
    };
    Ok((base.ok_or_else(|| Exit::Usage.error("HOME is not set"))?.join(below), file))
}
