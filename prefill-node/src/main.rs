//! The prefill node. Both node programs run `millrace-node-main`.

fn main() -> std::process::ExitCode {
    millrace_node_main::prefill()
}
