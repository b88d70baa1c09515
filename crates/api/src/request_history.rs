//! The flags of a gateway's request history.

use std::time::Duration;

use bytesize::ByteSize;

use crate::response_store::parse_time;

const SIZE_DEFAULT: ByteSize = ByteSize::gib(2);
const SIZE_MIN: ByteSize = ByteSize::mib(1);
const TTL_DEFAULT: Duration = Duration::from_hours(14 * 24);

/// The flags, for `#[command(flatten)]`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct RequestHistoryArgs {
    /// Disk space of each coordinator for the records of requests, which have no prompts or answers; 0 keeps them only in memory
    /// [default: 2GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    request_history_size: Option<u64>,
    /// How long those records are kept, such as 12h or 30d [default: 14d]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    request_history_ttl: Option<Duration>,
}

impl RequestHistoryArgs {
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.request_history_size.unwrap_or(SIZE_DEFAULT.as_u64())
    }

    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.request_history_ttl.unwrap_or(TTL_DEFAULT)
    }

    /// Whether a time is given for records that are not kept.
    #[must_use]
    pub fn has_idle_ttl(&self) -> bool {
        self.request_history_ttl.is_some() && self.bytes_max() == 0
    }

    /// The flags that give a coordinator the same limits.
    pub fn flags(&self) -> impl Iterator<Item = String> {
        let size = self.request_history_size.map(|bytes| format!("--request-history-size={bytes}"));
        let ttl = self.request_history_ttl.map(|ttl| format!("--request-history-ttl={}s", ttl.as_secs()));
        size.into_iter().chain(ttl)
    }
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    let size = text.parse().ok().filter(|size: &ByteSize| size.as_u64() == 0 || *size >= SIZE_MIN);
    size.map(|size| size.as_u64()).ok_or("expected 0, or a size from 1MiB, such as 10GiB")
}
