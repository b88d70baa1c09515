//! The flags of `serve`, `local up` and `join` that tune this machine's nodes, and how the machine is divided among those.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::Result;
use clap::Args;
use millrace_core::message::Role;
use millrace_net::args::{parse_data_connections, parse_step_tokens};

use super::devices::DeviceArgs;
use super::model::HubArgs;
use super::tiers::TierArgs;
use crate::exit::Exit;

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Scheduler")]
pub struct NodeArgs {
    /// Most sequences that a node runs at a time [default: 64; on a GPU 256 or 1024]
    #[arg(long, alias = "rows", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    max_num_seqs: Option<u32>,
    /// Token budget of every step, such as 2048 or 8K
    #[arg(long, value_name = "TOKENS", value_parser = parse_step_tokens, conflicts_with = "step_tokens")]
    max_num_batched_tokens: Option<u32>,
    /// Token budget of a step while sequences decode (default: 256; on a GPU 2048 or 8192); lower values reduce inter-token latency
    #[arg(long, value_name = "N", value_parser = parse_step_tokens)]
    step_tokens: Option<u32>,
    /// Restart a node whose step makes no progress for this long and for 20 times its predicted duration (default: 30); 0 turns this off
    #[arg(long, value_name = "SECONDS")]
    step_timeout: Option<u32>,
    /// Most draft tokens that speculative decoding verifies for a sequence in one step (default: 15); 0 turns it off
    #[arg(long, alias = "spec-tokens", value_name = "N", value_parser = clap::value_parser!(u8).range(..=63))]
    speculative_tokens: Option<u8>,
    /// A small model with the same tokenizer that drafts tokens on decode nodes
    #[arg(long, value_name = "MODEL")]
    draft_model: Option<PathBuf>,
    /// Do not load the model's vision encoder; requests with images are refused
    #[arg(long)]
    language_model_only: bool,

    #[command(flatten, next_help_heading = "Model")]
    pub hub: HubArgs,
    #[command(flatten)]
    lora: crate::lora::LoraArgs,

    #[command(flatten, next_help_heading = "Devices")]
    pub devices: DeviceArgs,
    /// Ranks that share each layer of a node; P,D gives prefill and decode nodes different sizes. Short: -tp
    #[arg(long, env = "MILLRACE_TENSOR_PARALLEL_SIZE", value_name = "N|P,D", default_value = "1")]
    tensor_parallel_size: Sizes,
    /// Pipeline stages of a node; P,D gives prefill and decode nodes different sizes. Short: -pp
    #[arg(long, env = "MILLRACE_PIPELINE_PARALLEL_SIZE", value_name = "N|P,D", default_value = "1")]
    pipeline_parallel_size: Sizes,
    /// Give each tensor-parallel rank its own experts, instead of a slice of every expert. Short: -ep
    #[arg(long)]
    enable_expert_parallel: bool,
    /// Keep the nodes of these pools in their role, such as prefill,decode; otherwise roles follow the load
    #[arg(long, value_name = "POOLS", value_delimiter = ',', value_parser = ["prefill", "decode"])]
    #[arg(num_args = 0..=1, default_missing_value = "prefill,decode")]
    pin_roles: Vec<String>,
    /// Compute threads of each node, for all its ranks; with 0, CPU nodes share all cores under --route auto, and else divide them
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub threads: u16,

    #[command(flatten, next_help_heading = "KV cache")]
    pub tiers: TierArgs,
    /// Blocks of each node's KV pool; on a GPU, those on the device
    #[arg(long, visible_alias = "num-gpu-blocks-override", value_name = "N")]
    kv_blocks: Option<u32>,
    /// Size of each node's KV pool, such as 4GiB; vLLM's --kv-cache-memory-bytes also sets it
    #[arg(long, value_name = "SIZE", conflicts_with = "kv_blocks")]
    kv_cache_size: Option<bytesize::ByteSize>,
    /// Allocate each node's KV pool at startup instead of on first use
    #[arg(long)]
    kv_populate: bool,
    /// QUIC connections that carry KV from each node to each peer, 1 to 8 [default: one per 4 cores, at most 4]
    #[arg(long, env = "MILLRACE_DATA_CONNECTIONS", value_name = "N", value_parser = parse_data_connections)]
    data_connections: Option<usize>,
    /// Start the KV transfer after prefill instead of layer by layer: for measurements
    #[arg(long, hide = true)]
    hand_over_after_prefill: bool,

    /// Do not restart a process that exits
    #[arg(long, help_heading = "Processes")]
    pub no_restart: bool,
    /// Startup timeout, after the download
    #[arg(long, default_value_t = 300, value_name = "SECONDS", help_heading = "Processes")]
    pub wait: u64,
    /// Stop when standard input ends
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
}

/// A number for each kind of node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    pub prefill: u16,
    pub decode: u16,
    /// It was written as `P,D`.
    both: bool,
}

impl Sizes {
    fn of(self, kind: Role) -> u16 {
        if kind == Role::Prefill { self.prefill } else { self.decode }
    }
}

impl FromStr for Sizes {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let size = |text: &str| text.trim().parse().ok().filter(|size| (1..=64).contains(size));
        let (prefill, decode) = text.split_once(',').unwrap_or((text, text));
        let sizes = size(prefill).zip(size(decode)).map(|(prefill, decode)| Self { prefill, decode, both: text.contains(',') });
        sizes.ok_or("expected N or PREFILL,DECODE, each from 1 to 64")
    }
}

impl NodeArgs {
    /// Downloads the draft model, if there is one and it is named by its id.
    pub fn fetch_draft_model(&mut self) -> Result<()> {
        self.draft_model = self.draft_model.as_deref().map(|model| self.hub.fetch("--draft-model", model)).transpose()?;
        Ok(())
    }

    /// Processes of a node.
    pub fn ranks(&self) -> Sizes {
        let ranks = |kind| self.tensor_parallel_size.of(kind) * self.pipeline_parallel_size.of(kind);
        Sizes { prefill: ranks(Role::Prefill), decode: ranks(Role::Decode), both: self.names_both_sizes() }
    }

    /// Whether a parallel size was given for prefill nodes in particular.
    pub fn names_both_sizes(&self) -> bool {
        self.tensor_parallel_size.both || self.pipeline_parallel_size.both
    }

    /// The flags of each of `nodes`, which share this machine and keep their files under `dir`.
    /// With a `core_group` they each get all cores where that is possible: the router then keeps them from computing at once.
    pub fn flags(&self, dir: &Path, nodes: &[(Role, &str)], core_group: Option<u64>) -> Result<Vec<Vec<String>>> {
        if let Some((seqs, tokens)) = self.max_num_seqs.zip(self.max_num_batched_tokens).filter(|(seqs, tokens)| seqs > tokens) {
            return Err(Exit::Usage.error(format!("--max-num-batched-tokens {tokens} is less than --max-num-seqs {seqs}")));
        }
        let ranks: Vec<usize> = nodes.iter().map(|(kind, _)| self.ranks().of(*kind).into()).collect();
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let devices = self.devices.flags(&ranks).map_err(|reason| Exit::Usage.error(reason))?;
        let is_plain = self.threads == 0 && self.devices.gpus() == 0 && self.pin_roles.is_empty();
        let core_group = core_group.filter(|_| is_plain && ranks.len() > 1 && ranks.iter().all(|ranks| *ranks == 1));
        let threads = if core_group.is_some() { vec![cores; nodes.len()] } else { threads(self.threads, cores, &ranks) };
        let shares = devices.into_iter().zip(threads);
        let node = |(&(kind, name), (devices, threads)): (&(Role, &str), (Vec<String>, usize))| {
            let cores = [flag("threads", Some(threads)), flag("core-group", core_group)];
            [cores.into_iter().flatten().collect(), devices, self.of_kind(kind), self.lora.flags(), self.tiers.flags(dir, name)]
                .concat()
        };
        Ok(nodes.iter().zip(shares).map(node).collect())
    }

    fn of_kind(&self, kind: Role) -> Vec<String> {
        let flags = [
            flag("max-num-seqs", self.max_num_seqs),
            flag("max-num-batched-tokens", self.max_num_batched_tokens),
            flag("step-tokens", self.step_tokens),
            flag("step-timeout", self.step_timeout),
            flag("speculative-tokens", self.speculative_tokens),
            flag("draft-model", self.draft_model.as_deref().filter(|_| kind == Role::Decode).map(Path::display)),
            flag("tensor-parallel-size", Some(self.tensor_parallel_size.of(kind))),
            flag("pipeline-parallel-size", Some(self.pipeline_parallel_size.of(kind))),
            flag("kv-blocks", self.kv_blocks),
            flag("kv-cache-size", self.kv_cache_size.map(|size| size.as_u64())),
            flag("data-connections", self.data_connections),
            switch("enable-expert-parallel", self.enable_expert_parallel),
            switch("pin-role", self.pin_roles.iter().any(|pool| pool == kind.as_str())),
            switch("language-model-only", self.language_model_only),
            switch("kv-populate", self.kv_populate),
            switch("hand-over-after-prefill", self.hand_over_after_prefill),
        ];
        flags.into_iter().flatten().collect()
    }
}

/// `--name=value`, if there is a value.
pub fn flag(name: &str, value: Option<impl std::fmt::Display>) -> Option<String> {
    value.map(|value| format!("--{name}={value}"))
}

fn switch(name: &str, on: bool) -> Option<String> {
    on.then(|| format!("--{name}"))
}

/// Every rank gets as many threads, and at least one. Engines that wait for one another's cores are slower than engines with fewer threads.
fn threads(asked: u16, cores: usize, ranks: &[usize]) -> Vec<usize> {
    let per_rank = (cores / ranks.iter().sum::<usize>().max(1)).max(1);
    ranks.iter().map(|ranks| if asked > 0 { asked.into() } else { per_rank * ranks }).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::local::UpArgs;

    fn flags(words: &str) -> Result<Vec<String>> {
        let args = UpArgs::try_parse_from("up --model m".split(' ').chain(words.split(' ')))?;
        let flags = args.nodes.flags(Path::new("/c"), &[(Role::Prefill, "p"), (Role::Decode, "d")], Some(7))?;
        Ok(flags.iter().map(|flags| flags.join(" ") + " ").collect())
    }

    #[test]
    fn each_kind_of_node_gets_its_own_parallel_sizes() {
        let nodes = flags("--tensor-parallel-size 2,4 --pipeline-parallel-size 3 --enable-expert-parallel").unwrap();
        for (node, size) in nodes.iter().zip([2, 4]) {
            assert!(node.contains(&format!("--tensor-parallel-size={size} --pipeline-parallel-size=3 ")), "{node}");
            assert!(node.contains("--enable-expert-parallel "), "{node}");
        }
        for wrong in ["0", "65", "1,", "1,2,3", "two"] {
            assert!(flags(&format!("--tensor-parallel-size {wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn cpu_nodes_share_all_cores_unless_told_otherwise() {
        let cores = std::thread::available_parallelism().unwrap();
        assert!(flags("--route auto").unwrap().iter().all(|node| node.starts_with(&format!("--threads={cores} --core-group=7 "))));
        for words in ["--threads 1", "--pin-roles", "--device cuda:0", "--tensor-parallel-size 2"] {
            assert!(!flags(words).unwrap().concat().contains("--core-group"), "{words}");
        }
    }

    #[test]
    fn a_pool_is_pinned_by_name() {
        let pinned = |words| flags(words).unwrap().iter().map(|node| node.contains("--pin-role ")).collect::<Vec<_>>();
        assert_eq!((pinned("--pin-roles"), pinned("--pin-roles decode")), (vec![true, true], vec![false, true]));
        assert!(flags("--pin-roles both").is_err());
    }

    #[test]
    fn threads_are_divided_by_ranks() {
        assert_eq!(
            (threads(0, 12, &[2, 4]), threads(0, 2, &[2, 4]), threads(3, 12, &[1, 1])),
            (vec![4, 8], vec![2, 4], vec![3, 3])
        );
    }

    #[test]
    fn a_step_must_hold_all_sequences() {
        let error = flags("--max-num-seqs 64 --max-num-batched-tokens 32").unwrap_err();
        assert_eq!(Exit::of(&error), Exit::Usage);
    }
}
