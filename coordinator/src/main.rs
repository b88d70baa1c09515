//! The `coordinator` binary: one replica. Exit code 2 for a command line that makes no sense, 1 for any other failure.

use std::process::ExitCode;

use coordinator::cli::Flags;
use coordinator::config::ReplicaConfig;
use coordinator::serve;
use millrace_net::shutdown::Shutdown;
use millrace_telemetry as telemetry;
use millrace_telemetry::{LogFormat, otlp};

fn main() -> ExitCode {
    let flags: Flags = millrace_options::flags::parse();
    let log = flags.log;
    let config = match ReplicaConfig::new(flags) {
        Ok(config) => config,
        Err(error) => return fail(log, &error, 2),
    };
    match run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(log, &error, 1),
    }
}

fn run(config: ReplicaConfig) -> anyhow::Result<()> {
    millrace_host::fit_allocator_to_limits();
    millrace_host::keep_request_buffers();
    telemetry::init(config.flags.log)?;
    otlp::start("millrace-coordinator", &config.flags.name);
    millrace_api::seeds::start(config.flags.api.defaults.seed, config.flags.id);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let shutdown = Shutdown::new();
        shutdown.on_signals()?;
        if config.flags.exit_with_parent {
            shutdown.on_stdin_end()?;
        }
        serve::serve(config, shutdown).await
    });
    // A DNS lookup cannot be cancelled and must not delay the exit.
    runtime.shutdown_background();
    otlp::flush();
    result
}

fn fail(log: LogFormat, error: &anyhow::Error, code: u8) -> ExitCode {
    telemetry::fatal(log, &format!("coordinator: {error:#}"));
    ExitCode::from(code)
}
