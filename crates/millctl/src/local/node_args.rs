//! The flags of `serve`, `local up` and `join` that tune this machine's nodes.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::Result;
use bytesize::ByteSize;
use clap::Args;
use millrace_checkpoint::hub::Requirements;
use millrace_checkpoint::lora::LoraModule;
use millrace_checkpoint::spec::Parallel;
use millrace_checkpoint::{Checkpoint, WeightFiles};
use millrace_host::topology::Topology;
use millrace_options::placement::{self, BindFlags};
use millrace_options::{FromNode, SpeculativeConfig, SpeculativeMethod};
use millrace_telemetry::tell;
use millrace_types::message::Role;
use serde_json::json;

use super::cores::{self, Demand};
use super::devices::DeviceArgs;
use super::forwarded::Forwarded;
use super::model::HubArgs;
use crate::exit::Exit;
use crate::lora::absolute;

#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    forwarded: Forwarded,
    #[arg(from_node = "draft-model", help_heading = "Speculative decoding")]
    draft_model: Option<PathBuf>,
    #[arg(from_node = "speculative-config", help_heading = "Speculative decoding")]
    speculative_config: Option<SpeculativeConfig>,
    #[arg(from_node = "lora-modules", help_heading = "LoRA adapters")]
    lora_modules: Vec<LoraModule>,
    #[arg(from_node = "kv-disk-size", help_heading = "Storage tiers")]
    #[arg(help = "Also keep this much KV of each node on disk, such as 20GiB; it is under --dir and survives restarts")]
    kv_disk_size: Option<ByteSize>,

    #[command(flatten, next_help_heading = "Model")]
    pub hub: HubArgs,

    #[command(flatten, next_help_heading = "Devices")]
    pub devices: DeviceArgs,
    /// Ranks that share each layer of a node; P,D gives prefill and decode nodes different sizes. Short: -tp
    #[arg(long, env = "MILLRACE_TENSOR_PARALLEL_SIZE", value_name = "N|P,D", default_value = "1", help_heading = "Parallelism")]
    tensor_parallel_size: Sizes,
    /// Pipeline stages of a node; P,D gives prefill and decode nodes different sizes. Short: -pp
    #[arg(long, env = "MILLRACE_PIPELINE_PARALLEL_SIZE", value_name = "N|P,D", default_value = "1", help_heading = "Parallelism")]
    pipeline_parallel_size: Sizes,
    /// With --enable-expert-parallel and a MoE model: data-parallel ranks of a node, which share the experts; P,D gives prefill and decode
    /// nodes different sizes. Otherwise it multiplies the decode nodes. Short: -dp
    #[arg(long, value_name = "N|P,D", help_heading = "Parallelism")]
    data_parallel_size: Option<Sizes>,
    /// See [`Self::resolve_data_parallel`].
    #[arg(skip)]
    shares_experts: bool,
    /// The hosts that divide a node's ranks.
    #[arg(skip = 1u16)]
    pub hosts: u16,
    /// Keep the nodes of these pools in their role, such as prefill,decode; otherwise roles follow the load
    #[arg(long, value_name = "POOLS", value_delimiter = ',', value_parser = ["prefill", "decode"])]
    #[arg(num_args = 0..=1, default_missing_value = "prefill,decode")]
    pin_roles: Vec<String>,
    /// Compute threads of each node, for all its ranks; with 0, CPU nodes on one NUMA node share its cores under --route auto, and else divide them
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub threads: u16,
    #[command(flatten, next_help_heading = "CPU binding")]
    binding: BindFlags,

    /// Do not restart a process that exits
    #[arg(long, help_heading = "Processes")]
    pub no_restart: bool,
    /// Startup timeout, after the download
    #[arg(long, default_value_t = 3600, value_name = "SECONDS", help_heading = "Processes")]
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
    /// Downloads the draft model or head, if there is one and it is named by its id.
    pub(crate) fn fetch_draft_model(&mut self) -> Result<()> {
        self.draft_model = self
            .draft_model
            .as_deref()
            .map(|model| self.hub.fetch("--draft-model", model, &Requirements::default()))
            .transpose()?;
        if let Some(model) = self.speculative_config.as_mut().and_then(|config| config.model.as_mut()) {
            *model = self.hub.fetch("--speculative-config.model", model, &Requirements::default())?;
        }
        Ok(())
    }

    /// Decides whether `--data-parallel-size` makes groups or replicas. A model that the node has yet to fetch is taken to have
    /// experts, and the node refuses it otherwise.
    pub(crate) fn resolve_data_parallel(&mut self, model: &Path, requirements: &Requirements) -> Result<()> {
        if self.data_parallel_size.is_some() && self.forwarded.expert_parallel {
            self.shares_experts = !model.exists()
                || Checkpoint::open_with(model, WeightFiles::Required, &requirements.overrides)?.spec().has_experts();
        }
        Ok(())
    }

    /// The factors on the numbers of prefill and of decode nodes, where `--data-parallel-size` makes replicas.
    pub fn replicas(&self) -> (u16, u16) {
        let sizes = self.data_parallel_size.filter(|_| !self.shares_experts);
        sizes.map_or((1, 1), |sizes| (if sizes.both { sizes.prefill } else { 1 }, sizes.decode))
    }

    fn data_ranks(&self, kind: Role) -> u16 {
        self.data_parallel_size.filter(|_| self.shares_experts).map_or(1, |sizes| sizes.of(kind))
    }

    /// What nodes of these `kinds` ask of the model.
    pub fn requirements(&self, kinds: &[Role]) -> Requirements {
        let parallel = |&kind: &Role| {
            let (tensor, pipeline) = (self.tensor_parallel_size.of(kind), self.pipeline_parallel_size.of(kind));
            Parallel::new(tensor.into(), pipeline.into(), self.forwarded.expert_parallel).with_data(self.data_ranks(kind).into())
        };
        let mut requirements = Requirements { parallel: kinds.iter().map(parallel).collect(), ..Default::default() };
        // Loading as q8_0 halves bf16 weights.
        let is_smaller =
            self.given("weights").or_else(|| std::env::var("MILLRACE_WEIGHTS").ok()).is_some_and(|format| format == "q8_0");
        requirements.host_share = (self.devices.gpus() == 0).then(|| if is_smaller { 0.5 } else { 1.0 } / f64::from(self.hosts));
        // Data-parallel ranks may yet turn out to divide the experts.
        let is_split_known = self.shares_experts || self.data_parallel_size.is_none() || !self.forwarded.expert_parallel;
        requirements.gpu_bytes = self.devices.gpu_bytes().filter(|_| is_split_known);
        requirements.adapters.clone_from(&self.lora_modules);
        requirements.ignores_bundled_adapter = self.forwarded.ignores_bundled_adapter;
        requirements.lora_rank_max = self.forwarded.lora_rank_max.map(usize::from);
        requirements
    }

    /// These flags without those that concern only the first model: its ranks, draft model and adapters.
    pub(crate) fn for_other_model(&self) -> Self {
        let one = Sizes { prefill: 1, decode: 1, both: false };
        let mut forwarded = self.forwarded.clone();
        forwarded.expert_parallel = false;
        forwarded.words.retain(|word| word != "--enable-expert-parallel");
        Self {
            forwarded,
            draft_model: None,
            speculative_config: None,
            lora_modules: Vec::new(),
            tensor_parallel_size: one,
            pipeline_parallel_size: one,
            data_parallel_size: None,
            ..self.clone()
        }
    }

    /// The value of a forwarded flag.
    pub fn given(&self, name: &str) -> Option<String> {
        self.forwarded.words.iter().rev().find_map(|word| word.strip_prefix(&format!("--{name}="))).map(str::to_owned)
    }

    /// Forwards more flags.
    pub fn forward(&mut self, words: impl IntoIterator<Item = String>) {
        self.forwarded.words.extend(words);
    }

    /// `--data-parallel-size` of decode nodes.
    pub fn data_parallel_size(&self) -> Option<u16> {
        self.data_parallel_size.map(|sizes| sizes.decode)
    }

    /// Whether the nodes may get their model from other nodes.
    pub(crate) fn uses_peer_weights(&self) -> bool {
        !self.forwarded.words.iter().any(|word| word == "--no-peer-weights")
    }

    /// Processes of a node on this machine.
    pub fn ranks(&self) -> Sizes {
        let ranks = |kind| {
            let ranks = self.tensor_parallel_size.of(kind) * self.pipeline_parallel_size.of(kind);
            ranks.saturating_mul(self.data_ranks(kind)).div_ceil(self.hosts)
        };
        Sizes { prefill: ranks(Role::Prefill), decode: ranks(Role::Decode), both: self.names_both_sizes() }
    }

    /// Whether a parallel size was given for prefill nodes in particular.
    pub(crate) fn names_both_sizes(&self) -> bool {
        self.tensor_parallel_size.both
            || self.pipeline_parallel_size.both
            || self.data_parallel_size.is_some_and(|sizes| sizes.both)
    }

    /// The flags of each of `nodes`, which share this machine and keep their files under `dir`.
    /// With a `core_group` they each get all cores where that is possible: the router then keeps them from computing at once.
    pub fn flags(&self, dir: &Path, nodes: &[(Role, &str)], core_group: Option<u64>) -> Result<Vec<Vec<String>>> {
        self.flags_with_other_models(dir, nodes, 0, core_group)
    }

    /// As [`Self::flags`], where the last `others` of the nodes serve other models.
    pub(crate) fn flags_with_other_models(
        &self,
        dir: &Path,
        nodes: &[(Role, &str)],
        others: usize,
        core_group: Option<u64>,
    ) -> Result<Vec<Vec<String>>> {
        self.notes(nodes).iter().for_each(|note| tell(&format!("note: {note}")));
        let other = self.for_other_model();
        let args_of = |index: usize| if index + others < nodes.len() { self } else { &other };
        let ranks: Vec<usize> =
            nodes.iter().enumerate().map(|(index, (kind, _))| args_of(index).ranks().of(*kind).into()).collect();
        let devices = self.devices.flags(&ranks).map_err(|reason| Exit::Usage.error(reason))?;
        let demand = |(ranks, devices): (&usize, &Vec<String>)| Demand {
            ranks: *ranks,
            is_on_gpus: devices.iter().any(|flag| flag.starts_with("--device=cuda")),
        };
        let settings = cores::Settings {
            binding: &self.binding,
            threads: self.threads.into(),
            core_group: core_group.filter(|_| self.pin_roles.is_empty() && others == 0),
            variable: placement::variable,
        };
        let cores = cores::flags(Topology::of_process(), &settings, &Vec::from_iter(ranks.iter().zip(&devices).map(demand)));
        let cores = cores.map_err(|reason| Exit::Usage.error(reason))?;
        let node = |(index, devices): (usize, Vec<String>)| {
            let (kind, name) = nodes[index];
            let args = args_of(index);
            let files = [args.disk(dir, name), args.adapter_copies(dir)].concat();
            [cores[index].clone(), devices, args.of_kind(kind), files, args.forwarded.words.clone()].concat()
        };
        Ok(devices.into_iter().enumerate().map(node).collect())
    }

    /// Names the flags that none of `nodes` can apply. They are no error, so that one command line suits every machine.
    fn notes(&self, nodes: &[(Role, &str)]) -> Vec<&'static str> {
        let is_unused = self.draft_model.is_some() && nodes.iter().all(|(kind, _)| *kind != Role::Decode);
        let draft = is_unused.then_some("--draft-model is ignored: only decode nodes load it");
        let is_unused = self.speculative_config.is_some() && nodes.iter().all(|(kind, _)| self.speculative_config(*kind).is_none());
        let config = is_unused.then_some("--speculative-config is ignored: only decode nodes load a draft model");
        draft.into_iter().chain(config).chain(self.devices.note()).collect()
    }

    /// Prefill nodes compute a head's KV too, but have no use for a draft model.
    fn speculative_config(&self, kind: Role) -> Option<&SpeculativeConfig> {
        self.speculative_config.as_ref().filter(|config| kind == Role::Decode || config.method != SpeculativeMethod::DraftModel)
    }

    fn of_kind(&self, kind: Role) -> Vec<String> {
        let flags = [
            flag("draft-model", self.draft_model.as_deref().filter(|_| kind == Role::Decode).map(Path::display)),
            flag("speculative-config", self.speculative_config(kind)),
            flag("tensor-parallel-size", Some(self.tensor_parallel_size.of(kind))),
            flag("pipeline-parallel-size", Some(self.pipeline_parallel_size.of(kind))),
            flag("data-parallel-size", Some(self.data_ranks(kind)).filter(|size| *size > 1)),
            self.pin_roles.iter().any(|pool| pool == kind.as_str()).then(|| "--pin-role".into()),
        ];
        let adapter =
            |module: &LoraModule| format!("--lora-modules={}", json!({"name": module.name, "path": absolute(&module.path)}));
        flags.into_iter().flatten().chain(self.lora_modules.iter().map(adapter)).collect()
    }

    pub(crate) const fn has_disk_cache(&self) -> bool {
        self.kv_disk_size.is_some()
    }

    /// The copies of adapters belong to the cluster's state, and are deleted with it.
    fn adapter_copies(&self, dir: &Path) -> Vec<String> {
        let is_given = self.given("lora-cache-dir").is_some() || std::env::var_os("MILLRACE_LORA_CACHE_DIR").is_some();
        flag("lora-cache-dir", (!is_given).then(|| dir.join("adapters").display().to_string())).into_iter().collect()
    }

    /// The disk tier of the node `name`.
    fn disk(&self, dir: &Path, name: &str) -> Vec<String> {
        let Some(size) = self.kv_disk_size else { return Vec::new() };
        vec![format!("--kv-disk={}", dir.join("kv").join(name).display()), format!("--kv-disk-size={}", size.as_u64())]
    }
}

/// `--name=value`, if there is a value.
pub fn flag(name: &str, value: Option<impl std::fmt::Display>) -> Option<String> {
    value.map(|value| format!("--{name}={value}"))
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
    fn data_parallel_ranks_need_experts_to_share_and_are_replicas_otherwise() {
        let up = |model: &str, words: &str| {
            let line = format!("up --model {}/../../tests/data/{model} {words}", env!("CARGO_MANIFEST_DIR"));
            let mut args = UpArgs::parse_from(line.split(' '));
            args.nodes.resolve_data_parallel(&args.model, &Requirements::default()).unwrap();
            let flags = args.nodes.flags(Path::new("/c"), &[(Role::Prefill, "p"), (Role::Decode, "d")], None).unwrap();
            let sizes = flags.concat().into_iter().filter_map(|flag| flag.strip_prefix("--data-parallel-size=").map(str::to_owned));
            (args.layout(), sizes.collect::<Vec<_>>().join(","))
        };
        let shared = "--data-parallel-size 3 --enable-expert-parallel";
        assert_eq!(up("tiny-mixtral", shared), ((2, 1), "3,3".into()));
        assert_eq!(up("tiny-mixtral", "--data-parallel-size 1,4 --enable-expert-parallel --decode 2"), ((2, 2), "4".into()));
        assert_eq!(up("tiny-mixtral", "--data-parallel-size 3"), ((2, 3), String::new()));
        assert_eq!(up("tiny-qwen3", shared), ((2, 3), String::new()));
    }

    #[test]
    fn cpu_nodes_share_all_cores_unless_told_otherwise() {
        let cores = millrace_options::NodeFlags::default().threads();
        assert!(
            flags("--no-numa-bind").unwrap().iter().all(|node| node.starts_with(&format!("--threads={cores} --core-group=7 ")))
        );
        for words in ["--threads 1", "--pin-roles", "--device cuda:0", "--tensor-parallel-size 2"] {
            assert!(!flags(words).unwrap().concat().contains("--core-group"), "{words}");
        }
    }

    #[test]
    fn all_nodes_get_a_head_and_only_decode_nodes_a_draft_model() {
        let gets = |config: &str| {
            let nodes = flags(&format!("--speculative-config {config}")).unwrap();
            nodes.iter().map(|node| node.contains(&format!("--speculative-config={config} "))).collect::<Vec<_>>()
        };
        assert_eq!(gets(r#"{"method":"eagle3","model":"/e","num_speculative_tokens":3}"#), [true, true]);
        assert_eq!(gets(r#"{"method":"draft_model","model":"/d"}"#), [false, true]);
    }

    #[test]
    fn a_pool_is_pinned_by_name() {
        let pinned = |words| flags(words).unwrap().iter().map(|node| node.contains("--pin-role ")).collect::<Vec<_>>();
        assert_eq!((pinned("--pin-roles"), pinned("--pin-roles decode")), (vec![true, true], vec![false, true]));
        assert!(flags("--pin-roles both").is_err());
    }

    #[test]
    fn a_flag_that_no_node_can_apply_gets_a_note() {
        let notes = |words: &str, kind| UpArgs::parse_from(format!("up --model m {words}").split(' ')).nodes.notes(&[(kind, "n")]);
        assert!(notes("--draft-model d", Role::Prefill)[0].starts_with("--draft-model is ignored"));
        assert!(notes("--gpu-memory-utilization 0.5", Role::Decode)[0].starts_with("--gpu-memory-utilization is ignored"));
        assert!(notes("--draft-model d --gpu-memory-utilization 0.5 --device cuda:0", Role::Decode).is_empty());
    }
}
