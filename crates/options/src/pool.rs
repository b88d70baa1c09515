//! The flags that size a node's KV pools.

use crate::flags::parse_count;
use bytesize::ByteSize;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command};

use crate::defaults::GPU_MEMORY_UTILIZATION;

/// How the size of the pool was given. Flatten it into a command that has `--kv-blocks`, before the field that takes that flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolSize {
    /// No flag: the default of `--kv-blocks`, or less if that does not fit. On a GPU, what its memory allows.
    Unstated,
    /// `--kv-blocks N`.
    Blocks,
    /// `--kv-cache-size SIZE`, rounded down to whole blocks, or to pages for a model with sliding windows.
    Bytes(u64),
    /// `--kv-cache-size auto`.
    Auto,
    /// `--kv-cache-memory-bytes BYTES`: what each rank holds of the pool.
    RankBytes(u64),
}

impl PoolSize {
    /// The size that vLLM's variable for a CPU gives: GiB for each rank, where 0 means the default.
    pub(crate) fn of_cpu_variable(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        const NAME: &str = "VLLM_CPU_KVCACHE_SPACE";
        let Some(text) = variable(NAME) else { return Ok(Self::Unstated) };
        match text.parse::<u32>() {
            Ok(0) => Ok(Self::Unstated),
            Ok(gib) => Ok(Self::RankBytes(u64::from(gib) * bytesize::GIB)),
            Err(_) => Err(format!("{NAME} is `{text}`; expected a whole number of GiB")),
        }
    }
}

/// The flags that size a GPU node's pools, besides [`PoolSize`].
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct GpuMemoryFlags {
    /// Share of the GPU's memory that the node uses.
    #[arg(help = format!(
        "Share of the GPU's memory for weights, activations and the KV pool, unless a flag gives the pool's size \
         [default: {GPU_MEMORY_UTILIZATION}]"
    ))]
    #[arg(long, value_name = "FRACTION", value_parser = parse_fraction)]
    pub gpu_memory_utilization: Option<f64>,
    /// Host memory for the KV of a GPU node, such as 200GiB, including a copy of the GPU's pool [default: twice that pool, if it fits]
    #[arg(long, value_name = "SIZE")]
    pub kv_host_size: Option<ByteSize>,
    /// Number of nodes that divide this machine's memory, or this container's, equally for their host KV pools [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub nodes_per_host: Option<u16>,
    /// Serve sequences that are larger than the GPU's KV pool: each step streams their older blocks from host memory, layer by layer
    #[arg(long)]
    pub kv_offload: bool,
}

// Not derived, because a derived struct cannot tell `--kv-blocks 2048` from the default.
impl clap::Args for PoolSize {
    fn augment_args(command: Command) -> Command {
        let help = "Size of a node's KV pool, such as 512MiB or 4GB; `auto` derives it from the cgroup memory limit, or from the GPU's memory";
        let arg = Arg::new("kv_cache_size").long("kv-cache-size").value_name("SIZE|auto").help(help);
        let per_rank = Arg::new("kv_cache_memory_bytes").long("kv-cache-memory-bytes").value_name("BYTES");
        let per_rank = per_rank.help("Size of each rank's share of the KV pool, so of the KV on each GPU, such as 8G (8 GiB)");
        let per_rank = per_rank.value_parser(|text: &str| parse_count(text).map(Self::RankBytes));
        command
            .arg(arg.value_parser(parse).conflicts_with("kv_blocks"))
            .arg(per_rank.conflicts_with_all(["kv_blocks", "kv_cache_size"]))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for PoolSize {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let unstated = matches.value_source("kv_blocks") == Some(ValueSource::DefaultValue);
        Ok(matches.get_one("kv_cache_size").or(matches.get_one("kv_cache_memory_bytes")).copied().unwrap_or(if unstated {
            Self::Unstated
        } else {
            Self::Blocks
        }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|size| *self = size)
    }
}

fn parse(text: &str) -> Result<PoolSize, &'static str> {
    match text.trim() {
        auto if auto.eq_ignore_ascii_case("auto") => Ok(PoolSize::Auto),
        size => size
            .parse()
            .map(|ByteSize(bytes)| PoolSize::Bytes(bytes))
            .map_err(|_| "expected `auto` or a size such as 512MiB or 4GB"),
    }
}

fn parse_fraction(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|fraction| *fraction > 0.0 && *fraction <= 1.0).ok_or("expected a number above 0 and at most 1")
}

#[cfg(test)]
mod tests {
    use bytesize::MIB;

    use super::*;

    #[test]
    fn sizes_take_binary_decimal_and_kubernetes_units() {
        for (text, bytes) in [("512MiB", 512 * MIB), ("512Mi", 512 * MIB), ("1.5 gib", 1536 * MIB), ("2MB", 2_000_000), ("77", 77)]
        {
            assert_eq!(parse(text), Ok(PoolSize::Bytes(bytes)));
        }
        assert!(["", "-1GiB", "GiB", "50%", "1,5GiB"].iter().all(|text| parse(text).is_err()));
    }

    #[test]
    fn vllms_variable_gives_each_cpu_rank_whole_gib() {
        let size = |text: &str| PoolSize::of_cpu_variable(|_| Some(text.to_owned()));
        assert_eq!([size("40"), size("0")], [Ok(PoolSize::RankBytes(40 << 30)), Ok(PoolSize::Unstated)]);
        assert!(size("4G").unwrap_err().starts_with("VLLM_CPU_KVCACHE_SPACE is `4G`"));
    }

    #[test]
    fn a_share_is_above_zero_and_at_most_one() {
        assert_eq!(parse_fraction("1"), Ok(1.0));
        assert!(["0", "-0.5", "1.01", "90", "NaN", "half"].iter().all(|text| parse_fraction(text).is_err()));
    }
}
