//! How long a node may take to stop. Whoever waits for a node reads that from its command line, which has every `--shutdown-timeout`
//! but the default: see [`super::forwarded`].

use std::time::Duration;

use millrace_types::limits::DRAIN_MAX_US;

use crate::cluster_file::ClusterFile;

const DEFAULT_TIMEOUT: Duration = Duration::from_micros(DRAIN_MAX_US);
/// Time after the shutdown timeout for a node to close its connections and free its KV pool. The chart allows as much.
const EXIT_MARGIN: Duration = Duration::from_secs(10);

/// The shutdown timeout of a node with these arguments.
pub fn timeout(args: &[String]) -> Duration {
    let given = args.iter().rev().find_map(|arg| arg.strip_prefix("--shutdown-timeout="));
    let seconds = given.and_then(|seconds| seconds.parse::<u32>().ok());
    seconds.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
}

/// The longest stop of such a node.
pub fn of_node(args: &[String]) -> Duration {
    timeout(args) + EXIT_MARGIN
}

/// The longest stop of a process that a launcher has started; zero if it has ended.
pub fn of_process(pid: u32) -> Duration {
    let Ok(line) = std::fs::read(format!("/proc/{pid}/cmdline")) else { return Duration::ZERO };
    let args: Vec<String> = String::from_utf8_lossy(&line).split('\0').map(str::to_owned).collect();
    of_node(&args)
}

/// The longest stop of a cluster on this machine. Its accepted requests have as much time as its nodes, which stop after them.
pub fn of_cluster(file: &ClusterFile) -> Duration {
    let running = file.nodes.iter().filter_map(|node| node.pid);
    2 * running.map(of_process).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::path::Path;
    use std::process::{Command, Stdio};

    use clap::Parser;
    use millrace_types::message::Role;

    use super::*;
    use crate::local::UpArgs;

    #[test]
    fn the_default_is_the_nodes_own() {
        let flag = millrace_options::declarations().find(|arg| arg.get_long() == Some("shutdown-timeout")).unwrap();
        let default = flag.get_default_values()[0].to_str().unwrap().parse().unwrap();
        assert_eq!(of_node(&[]), Duration::from_secs(default) + EXIT_MARGIN);
    }

    #[test]
    fn a_timeout_in_a_configuration_file_counts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "shutdown_timeout: 300").unwrap();
        let words = ["millctl", "serve", "m", "--device=cpu", "--config", file.path().to_str().unwrap()];
        let (cli, _) = crate::local::config_file::parse(words.map(Into::into).to_vec()).unwrap();
        let crate::Command::Serve(serve) = cli.command else { panic!("the command is serve") };
        let flags = serve.with_defaults().nodes.flags(Path::new("/c"), &[(Role::Decode, "d")], None).unwrap();
        assert_eq!(of_node(&flags[0]), Duration::from_secs(310));
    }

    #[test]
    fn a_running_node_has_the_last_timeout_of_its_command_line() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo; read _", "node", "--shutdown-timeout=5", "--shutdown-timeout=110"]);
        let mut node = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        node.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert_eq!(of_process(node.id()), Duration::from_secs(120));
        node.wait().unwrap();
    }

    #[test]
    fn systemd_outwaits_every_timeout_that_a_launcher_accepts() {
        let join = include_str!("../../../../deploy/systemd/millrace-join.service");
        let serve = include_str!("../../../../deploy/systemd/millrace-serve.service");
        let is_accepted =
            |seconds: u64| UpArgs::try_parse_from(["up", "--model=m", &format!("--shutdown-timeout={seconds}")]).is_ok();
        assert!(is_accepted(3600));
        for (unit, timeouts) in [(join, 1), (serve, 2)] {
            let limit_s: u64 = unit.lines().find_map(|line| line.strip_prefix("TimeoutStopSec=")).unwrap().parse().unwrap();
            // Coordinators stop after the nodes.
            assert!(!is_accepted((limit_s - EXIT_MARGIN.as_secs() - 60) / timeouts), "{unit}");
        }
    }
}
