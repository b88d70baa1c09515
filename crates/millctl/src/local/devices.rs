//! The GPUs of a local cluster's nodes.

use std::collections::BTreeSet;
use std::ops::Range;

use bytesize::ByteSize;
use clap::Args;
use millrace_options::FromNode;
use millrace_options::defaults::GPU_MEMORY_UTILIZATION;

use super::nvidia_smi;

const CPU: &str = "cpu";
const AUTO: &str = "auto";
const CUDA: &str = "cuda";

#[derive(Args, Clone, Debug)]
pub struct DeviceArgs {
    /// `cpu` or `cuda:N` for each node, prefill nodes first, such as cuda:0,cuda:1; a shorter list repeats. A node's other ranks take the
    /// next GPUs. `cuda` takes all GPUs, and `auto` the CPU if there is none
    #[arg(long, env = "MILLRACE_DEVICE", value_name = "LIST", value_delimiter = ',', default_value = CPU, value_parser = parse_device)]
    device: Vec<String>,
    #[arg(from_node = "gpu-memory-utilization", help_heading = "KV cache")]
    #[arg(help = format!("Share of each GPU's memory that is used; nodes on one GPU divide it equally [default: {GPU_MEMORY_UTILIZATION}]"))]
    gpu_memory_utilization: Option<f64>,
    #[arg(from_node = "kv-host-size", help_heading = "KV cache")]
    kv_host_size: Option<ByteSize>,
    #[arg(from_node = "kv-offload", help_heading = "KV cache")]
    kv_offload: bool,
}

impl DeviceArgs {
    /// The number of different GPUs in `--device`.
    pub fn gpus(&self) -> u16 {
        self.list().into_iter().flatten().collect::<BTreeSet<_>>().len().try_into().unwrap_or(u16::MAX)
    }

    /// The memory of the machine's largest GPU. `None` if that is not known, or a node may be on the CPU.
    pub fn gpu_bytes(&self) -> Option<u64> {
        if self.list().contains(&None) {
            return None;
        }
        let known: Option<Vec<u64>> = nvidia_smi::memories().iter().copied().collect();
        known?.into_iter().max()
    }

    /// Says so if a flag for GPUs has no effect.
    pub fn note(&self) -> Option<&'static str> {
        (self.gpu_memory_utilization.is_some() && self.gpus() == 0)
            .then_some("--gpu-memory-utilization is ignored: no node has a GPU")
    }

    /// The flags of each node, given how many ranks each has.
    pub fn flags(&self, ranks: &[usize]) -> Result<Vec<Vec<String>>, String> {
        if self.device.iter().any(|device| device == CUDA) && machine_gpus() == 0 {
            return Err("--device cuda: this machine has no GPU that CUDA can see".into());
        }
        let machine = Some(usize::from(self.gpus())).filter(|gpus| *gpus > 0 && (self.device == [AUTO] || self.device == [CUDA]));
        if let Some((gpus, ranks)) = machine.zip(ranks.iter().max()).filter(|(gpus, ranks)| *ranks > gpus) {
            return Err(format!("a node of {ranks} ranks needs as many GPUs, and this machine has {gpus}"));
        }
        let nodes = assign(&self.list(), ranks, machine);
        Ok(nodes.iter().map(|gpus| self.node_flags(gpus, &nodes)).collect())
    }

    fn node_flags(&self, gpus: &Range<usize>, nodes: &[Range<usize>]) -> Vec<String> {
        let sharing = gpus.clone().map(|gpu| nodes.iter().filter(|other| other.contains(&gpu)).count()).max();
        let utilization = self.gpu_memory_utilization.unwrap_or(GPU_MEMORY_UTILIZATION);
        let mut flags = match sharing {
            None => vec![format!("--device={CPU}")],
            Some(sharing) => {
                vec![format!("--device=cuda:{}", gpus.start), format!("--gpu-memory-utilization={}", utilization / sharing as f64)]
            }
        };
        let gpu_nodes = nodes.iter().filter(|other| !other.is_empty()).count();
        if !gpus.is_empty() {
            flags.push(format!("--nodes-per-host={gpu_nodes}"));
        }
        // Without any GPU the nodes get it too, and say why they refuse it.
        let takes_size = !gpus.is_empty() || nodes.iter().all(Range::is_empty);
        flags.extend(self.kv_host_size.filter(|_| takes_size).map(|size| format!("--kv-host-size={}", size.as_u64())));
        flags.extend((self.kv_offload && takes_size).then(|| "--kv-offload".into()));
        flags
    }

    /// The ordinals of `--device`, with `None` for the CPU. Never empty.
    fn list(&self) -> Vec<Option<usize>> {
        let expand = |device: &String| match (device == AUTO || device == CUDA).then(machine_gpus) {
            Some(gpus @ 1..) => (0..gpus).map(Some).collect(),
            _ => vec![device.strip_prefix("cuda:").and_then(|ordinal| ordinal.parse().ok())],
        };
        self.device.iter().flat_map(expand).collect()
    }
}

/// The GPUs of each node; none on the CPU. A node starts at the next entry of `list`, and uses up the entries that its ranks cover.
/// One that would reach past the `machine`'s GPUs starts over at the first.
fn assign(list: &[Option<usize>], ranks: &[usize], machine: Option<usize>) -> Vec<Range<usize>> {
    let mut at = 0;
    let next = |&ranks: &usize| {
        if at == list.len() || machine.is_some_and(|gpus| at + ranks > gpus) {
            at = 0;
        }
        let gpus = list[at].map_or(0..0, |first| first..first.saturating_add(ranks));
        at += gpus.clone().zip(&list[at..]).take_while(|(gpu, entry)| Some(*gpu) == **entry).count().max(1);
        gpus
    };
    ranks.iter().map(next).collect()
}

/// The NVIDIA GPUs that this process can use.
fn machine_gpus() -> usize {
    let is_gpu = |name: &str| name.strip_prefix("nvidia").is_some_and(|ordinal| ordinal.parse::<u16>().is_ok());
    let files = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    let installed = match files.filter(|file| file.file_name().to_str().is_some_and(is_gpu)).count() {
        // WSL 2 has no such files.
        0 => nvidia_smi::memories().len(),
        count => count,
    };
    visible(installed, std::env::var("CUDA_VISIBLE_DEVICES").ok().as_deref())
}

/// CUDA ignores the list from its first invalid entry on.
fn visible(installed: usize, list: Option<&str>) -> usize {
    let is_valid = |entry: &&str| entry.parse::<u16>().is_ok() || entry.starts_with("GPU-") || entry.starts_with("MIG-");
    list.map_or(installed, |list| list.split(',').map(str::trim).take_while(is_valid).count().min(installed))
}

/// In one spelling, so that equal devices compare equal.
fn parse_device(text: &str) -> Result<String, &'static str> {
    match text.trim().strip_prefix("cuda:").map(str::parse::<usize>) {
        Some(Ok(ordinal)) => Ok(format!("cuda:{ordinal}")),
        None if text.trim() == CUDA => Ok(CUDA.into()),
        None if [CPU, AUTO].contains(&text.trim()) => Ok(text.trim().into()),
        _ => Err("expected `auto`, `cpu`, `cuda` or `cuda:N`"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{assign, visible};
    use crate::local::UpArgs;

    fn flags(words: &str, nodes: usize) -> Result<Vec<String>, clap::Error> {
        let args = UpArgs::try_parse_from("up --model m".split(' ').chain(words.split(' ')))?;
        Ok(args.nodes.devices.flags(&vec![1; nodes]).unwrap().iter().map(|flags| flags.join(" ")).collect())
    }

    #[test]
    fn ranks_take_consecutive_gpus() {
        let first = |list: &[usize], ranks: &[usize], machine| {
            let list: Vec<_> = list.iter().copied().map(Some).collect();
            assign(&list, ranks, machine).into_iter().map(|gpus| gpus.start).collect::<Vec<_>>()
        };
        assert_eq!(first(&[0, 1, 2, 3, 4, 5], &[2, 4], None), [0, 2]);
        assert_eq!(first(&[4, 0], &[2, 2, 2], None), [4, 0, 4]);
        assert_eq!(first(&[0, 1, 2], &[2, 2], Some(3)), [0, 0], "the machine has no fourth");
        let shared = flags("--device cuda:0,cuda:1,cuda:2 --gpu-memory-utilization 0.8", 3).unwrap();
        assert!(shared.iter().all(|flags| flags.contains("=0.8 ")), "{shared:?}");
    }

    #[test]
    fn cuda_visible_devices_hides_gpus() {
        let counts = [None, Some(""), Some("-1"), Some("2,3"), Some("0,-1,2"), Some("GPU-a,GPU-b")].map(|list| visible(4, list));
        assert_eq!((counts, visible(0, Some("0"))), ([4, 0, 0, 2, 1, 2], 0));
    }

    #[test]
    fn nodes_take_the_devices_in_turn_and_divide_a_shared_one() {
        let gpu = |ordinal, share| format!("--device=cuda:{ordinal} --gpu-memory-utilization={share}");
        let three = [gpu(0, 0.45), gpu(1, 0.9), gpu(0, 0.45)].map(|flags| flags + " --nodes-per-host=3");
        assert_eq!(flags("--device cuda:0,cuda:1", 3).unwrap(), three);
        let two = [gpu(2, 0.25), gpu(2, 0.25)].map(|flags| flags + " --nodes-per-host=2");
        assert_eq!(flags("--device cuda:2,cuda:02 --gpu-memory-utilization 0.5", 2).unwrap(), two);
        let mixed = flags("--device cuda:0,cpu --kv-host-size 1KiB", 2).unwrap();
        assert_eq!(mixed, [gpu(0, 0.9) + " --nodes-per-host=1 --kv-host-size=1024", "--device=cpu".into()]);
        for wrong in ["--device gpu", "--device cuda:0,", "--device 0,1", "--gpu-memory-utilization 90"] {
            assert!(flags(wrong, 1).is_err(), "{wrong}");
        }
    }
}
