//! What `nvidia-smi` says of this machine's GPUs. `millctl` does not load the driver itself.

use std::process::{Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use bytesize::MIB;

/// WSL 2 has the program in a folder that is not on the `PATH` of services.
const PROGRAMS: [&str; 2] = ["nvidia-smi", "/usr/lib/wsl/lib/nvidia-smi"];
/// The program hangs on a GPU that has failed.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The memory of each GPU in bytes, or `None` for one that shares the host's. Empty if the program is missing, fails or hangs.
pub fn memories() -> &'static [Option<u64>] {
    static MEMORIES: OnceLock<Vec<Option<u64>>> = OnceLock::new();
    MEMORIES.get_or_init(|| {
        let (sender, answer) = mpsc::channel();
        std::thread::spawn(move || sender.send(PROGRAMS.into_iter().find_map(ask)));
        answer.recv_timeout(WAIT_MAX).ok().flatten().unwrap_or_default()
    })
}

fn ask(program: &str) -> Option<Vec<Option<u64>>> {
    let query = ["--query-gpu=memory.total", "--format=csv,noheader,nounits"];
    let output = Command::new(program).args(query).stdin(Stdio::null()).output().ok()?;
    let bytes = |line: &str| line.trim().parse::<u64>().ok()?.checked_mul(MIB);
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).lines().map(bytes).collect())
}
