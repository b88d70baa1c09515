//! `millctl`: makes certificates, runs a whole cluster on one machine, asks a running one, and shows it off.
//!
//! `output` is the frame of every command: how it asks, prints, waits, changes. `context` says which cluster is meant, `ask` talks to any
//! replica of it, `table` is what people see. One file for each group of commands: `cluster`, `nodes`, `cache`, `route`, `certs`,
//! `doctor`, `top`, and so on.
//! `local` runs processes behind the `front`; `cluster_file` is what a local cluster writes down about itself and `running` finds it; `demo`
//! is the show. Standard output carries answers only, everything else goes to standard error. The exit codes are [`Exit`].

// Unlike the standard ones, these macros escape control characters, and do not panic on a closed pipe.
#[allow(unused_imports)]
#[macro_use(eprint, eprintln, print, println)]
extern crate millrace_files;

mod agent_config;
mod api_address;
mod api_client;
pub mod ask;
mod batches;
mod bottlenecks;
mod cache;
mod certs;
mod chat;
mod cluster;
pub mod cluster_file;
mod completion;
pub mod config;
mod context;
mod contexts;
mod dates;
mod demo;
mod dir_lock;
mod docs;
mod doctor;
mod download;
pub mod exit;
mod gpu_check;
mod host;
mod init;
mod local;
mod lora;
mod members;
mod model;
mod nodes;
mod output;
mod private;
mod prompt;
mod requests;
mod route;
mod run_batch;
mod running;
pub mod saved;
mod servers;
mod sessions;
mod snapshot;
mod state;
mod table;
mod tenants;
mod top;
mod usage;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use millrace_options::with_summary;
use millrace_telemetry::tell;

use self::exit::Exit;
use self::local::summaries;

/// Commands that other programs have, and ours for them.
const OTHER_NAMES: [(&str, &str); 9] = [
    ("status", "`millctl cluster status`"),
    ("stop", "`millctl local down`"),
    ("ps", "`millctl local status`"),
    ("list", "`millctl model list` or `millctl nodes list`"),
    ("pull", "`millctl model pull`"),
    ("rm", "`millctl model remove`"),
    ("show", "`millctl model show`"),
    ("start", "`millctl serve MODEL`"),
    ("run", "`millctl serve MODEL`, and then `millctl chat`"),
];

/// Run, inspect and operate Millrace clusters.
///
/// Exit codes: 0 ok, 1 failed, 2 usage, 3 degraded, 4 unreachable or no quorum, 5 not found, 6 conflict, 7 timeout, 8 denied.
#[derive(Parser, Debug)]
#[command(name = "millctl", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

impl Cli {
    /// Parses the process's arguments, in vLLM's spellings too, or exits with a usage error.
    #[must_use]
    pub fn from_env() -> Self {
        let words: Vec<_> = std::env::args_os().collect();
        if let Some((word, ours)) = OTHER_NAMES.iter().find(|(word, _)| words.get(1).is_some_and(|first| first == word)) {
            let message = format!("unrecognized subcommand '{word}'\n\n  tip: use {ours}\n");
            clap::Error::raw(clap::error::ErrorKind::InvalidSubcommand, message).exit();
        }
        if local::config_file::config_path(&words).is_none() {
            return millrace_options::flags::parse_from(words);
        }
        let (cli, notes) = local::config_file::parse(words).unwrap_or_else(|error| error.exit());
        notes.iter().for_each(|note| tell(&format!("note: {note}")));
        cli
    }
}

#[derive(Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "one is parsed for each process")]
enum Command {
    /// Serve a model on this machine, with the flags of `vllm serve`
    #[command(mut_args = with_summary(summaries::SERVE))]
    Serve(local::serve::ServeArgs),
    /// Chat with a model in the terminal
    Chat(chat::ChatArgs),
    /// Run a file of requests in OpenAI's batch format on a running server; run it again to resume
    #[command(mut_arg("model_name", |arg| arg.help("Send every request to this model [default: the one that each names]")))]
    RunBatch(run_batch::RunBatchArgs),
    /// Print the settings that connect a coding agent to a running server
    AgentConfig(agent_config::AgentConfigArgs),
    /// Add this machine to a cluster as a node, and stay in the foreground; prints `ready NAME` when it serves
    #[command(mut_args = with_summary(summaries::JOIN))]
    Join(local::join::JoinArgs),
    /// Create, list and revoke the tokens for `millctl join`
    #[command(subcommand)]
    Token(local::join::token::TokenCommand),
    /// Create, inspect and rotate certificates
    #[command(subcommand)]
    Certs(certs::Certs),
    /// Run a cluster on this machine
    #[command(subcommand)]
    Local(LocalCommand),
    /// List and remove the state that `serve` and `join` keep
    #[command(subcommand)]
    State(state::State),
    /// Show the cluster's status
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// List, add, remove and replace coordinator replicas, and transfer leadership
    #[command(subcommand)]
    Members(members::Members),
    /// List, inspect, cordon, drain and revoke nodes
    #[command(subcommand)]
    Nodes(nodes::Nodes),
    /// Inspect, pin and evict cached KV
    #[command(subcommand)]
    Cache(cache::Cache),
    /// Explain routing decisions, for a prompt or for past requests
    #[command(subcommand)]
    Route(route::Route),
    /// List recent requests, and show the timeline of one
    #[command(subcommand)]
    Requests(requests::Requests),
    /// Manage tenants, their API keys and their limits
    #[command(subcommand)]
    Tenants(tenants::Tenants),
    /// Show the requests, tokens, engine time and stored KV of each tenant
    Usage(usage::UsageArgs),
    /// List the jobs of the Batch APIs
    #[command(subcommand)]
    Batches(batches::Batches),
    /// Add, list and remove LoRA adapters
    #[command(subcommand)]
    Lora(lora::Lora),
    /// Show and change cluster-wide settings
    #[command(subcommand)]
    Config(config::Config),
    /// Save, inspect and restore snapshots of the replicated state
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Download, inspect and test models, and switch their weights
    #[command(subcommand)]
    Model(model::Model),
    /// Show nodes, load, requests, cache hits and throughput, live
    Top(top::TopArgs),
    /// Diagnose the cluster and suggest fixes; exit code 3 if a check fails, 4 without a quorum
    Doctor(doctor::DoctorArgs),
    /// Check and time a GPU of this machine, and write a report to attach to an issue; exit code 1 if a check fails
    GpuCheck(gpu_check::GpuCheckArgs),
    /// Name clusters and switch between them
    #[command(subcommand)]
    Context(contexts::ContextCommand),
    /// Print a page of the manual, or its table of contents
    Docs(docs::DocsArgs),
    /// Print or install shell completions
    Completion(completion::Completion),
    /// Run a cluster, talk to it, kill its leader in the middle of a response, and stop it
    Demo(demo::DemoArgs),
}

#[derive(Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "one is parsed for each process")]
enum LocalCommand {
    /// Start a cluster and stay in the foreground until SIGINT or SIGTERM; prints `ready http://HOST:PORT` when it serves
    #[command(mut_args = with_summary(summaries::UP))]
    Up(local::UpArgs),
    /// List the clusters running on this machine
    Status(local::StatusArgs),
    /// Stop a local cluster
    Down(local::DownArgs),
}

/// Runs a command to its end.
pub fn main(cli: Cli) -> ExitCode {
    let error = match run(cli) {
        Ok(()) => return Exit::Ok.into(),
        Err(error) => error,
    };
    tell(&format!("millctl: {error:#}"));
    if let Some(hint) = Exit::hint(&error) {
        tell(&format!("hint: {hint}"));
    }
    Exit::of(&error).into()
}

fn run(cli: Cli) -> Result<()> {
    init::exit_at_signals()?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().context("starting the runtime")?;
    let result = runtime.block_on(async {
        match cli.command {
            Command::Serve(args) => local::up(args.with_defaults()).await,
            Command::Chat(args) => tokio::task::spawn_blocking(move || chat::run(&args)).await?,
            Command::RunBatch(args) => run_batch::run(&args).await,
            Command::AgentConfig(args) => agent_config::run(&args).await,
            Command::Join(args) => local::join::run(args).await,
            Command::Token(command) => local::join::token::run(command),
            Command::Certs(command) => certs::run(command).await,
            Command::Local(LocalCommand::Up(args)) => local::up(args).await,
            Command::Local(LocalCommand::Status(args)) => local::status(args),
            Command::Local(LocalCommand::Down(args)) => local::down(args).await,
            Command::State(command) => state::run(command).await,
            Command::Cluster(command) => cluster::run(command).await,
            Command::Members(command) => members::run(command).await,
            Command::Nodes(command) => nodes::run(command).await,
            Command::Cache(command) => cache::run(command).await,
            Command::Route(command) => route::run(command).await,
            Command::Requests(command) => requests::run(command).await,
            Command::Tenants(command) => tenants::run(command).await,
            Command::Usage(args) => usage::run(args).await,
            Command::Batches(command) => batches::run(command).await,
            Command::Lora(command) => lora::run(command).await,
            Command::Config(command) => config::run(command).await,
            Command::Snapshot(command) => snapshot::run(command).await,
            Command::Model(command) => model::run(command).await,
            Command::Context(command) => contexts::run(command),
            Command::Top(args) => top::run(args).await,
            Command::Doctor(args) => doctor::run(args).await,
            Command::GpuCheck(args) => gpu_check::run(args),
            Command::Docs(args) => docs::run(&args),
            Command::Completion(args) => completion::run(args),
            Command::Demo(args) => demo::run(args).await,
        }
    });
    // A thread that reads standard input cannot be joined.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// The command lines of an example: those that begin with `millctl`, without what another program does.
    fn lines(help: &str) -> Vec<Vec<String>> {
        let ours = help.lines().map(str::trim).filter(|line| line.starts_with("millctl "));
        let words = |line: &str| -> Vec<String> {
            let end = line.find([';', '|', '>', '#']).unwrap_or(line.len());
            let end = line.find("&&").unwrap_or(end).min(end);
            // Quotes keep words together.
            let pieces = line[..end].split('\'').enumerate();
            pieces
                .flat_map(|(at, piece)| match at % 2 {
                    0 => piece.split_whitespace().map(str::to_owned).collect(),
                    _ => vec![piece.to_owned()],
                })
                .collect()
        };
        ours.map(words).collect()
    }

    fn leaves(command: &clap::Command, path: &str, bad: &mut Vec<String>) {
        for sub in command.get_subcommands() {
            let path = format!("{path} {}", sub.get_name());
            if sub.has_subcommands() {
                leaves(sub, &path, bad);
                continue;
            }
            let help = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples = lines(&help);
            if !examples.iter().any(|words| words.join(" ").starts_with(&path)) {
                bad.push(format!("{path}: no example"));
            }
            let refused =
                |words: &Vec<String>| Cli::try_parse_from(words).err().map(|error| format!("{}: {error}", words.join(" ")));
            bad.extend(examples.iter().filter_map(refused));
        }
    }

    #[test]
    fn the_command_line_is_consistent_and_every_command_has_an_example_that_it_takes() {
        Cli::command().debug_assert();
        let mut bad = Vec::new();
        leaves(&Cli::command(), "millctl", &mut bad);
        assert!(bad.is_empty(), "{bad:#?}");
    }

    #[test]
    fn a_wrong_command_line_is_a_usage_error() {
        let lines = [
            "millctl",
            "millctl local up",
            "millctl local up --model m --coordinators 0",
            "millctl cache lookup",
            "millctl members add c-4 --address 10.0.0.4:7000 --timeout inf",
            "millctl members replace c-3 c-4 --timeout inf",
        ];
        for line in lines {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
