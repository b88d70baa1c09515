//! The GPUs of a local cluster's nodes.

use bytesize::ByteSize;
use clap::Args;

/// The nodes' default for `--gpu-memory-utilization`.
const UTILIZATION: f64 = 0.9;
const CPU: &str = "cpu";

#[derive(Args, Clone, Debug)]
pub struct DeviceArgs {
    /// `cpu` or `cuda:N` for each node, prefill nodes first, such as cuda:0,cuda:1; a shorter list repeats
    #[arg(long, env = "MILLRACE_DEVICE", value_name = "LIST", value_delimiter = ',', default_value = CPU, value_parser = parse_device)]
    device: Vec<String>,
    /// Share of each GPU's memory that is used; nodes on one GPU divide it equally
    #[arg(long, value_name = "FRACTION", default_value_t = UTILIZATION, value_parser = parse_fraction)]
    gpu_memory_utilization: f64,
    /// Host memory for the KV of each GPU node, such as 100GiB [default: twice its GPU's pool, if it fits]
    #[arg(long, value_name = "SIZE")]
    kv_host_size: Option<ByteSize>,
}

impl DeviceArgs {
    /// The flags of node `index` of `nodes`.
    pub fn flags(&self, index: usize, nodes: usize) -> Vec<String> {
        let device = |index: usize| self.device[index % self.device.len()].as_str();
        let mut flags = vec![format!("--device={}", device(index))];
        if device(index) != CPU {
            let sharing = (0..nodes).filter(|other| device(*other) == device(index)).count();
            flags.push(format!("--gpu-memory-utilization={}", self.gpu_memory_utilization / sharing as f64));
        }
        // Without any GPU the nodes get it too, and say why they refuse it.
        let takes_size = device(index) != CPU || (0..nodes).all(|other| device(other) == CPU);
        flags.extend(self.kv_host_size.filter(|_| takes_size).map(|size| format!("--kv-host-size={}", size.as_u64())));
        flags
    }
}

/// In one spelling, so that equal devices compare equal.
fn parse_device(text: &str) -> Result<String, &'static str> {
    match text.trim().strip_prefix("cuda:").map(str::parse::<usize>) {
        Some(Ok(ordinal)) => Ok(format!("cuda:{ordinal}")),
        None if text.trim() == CPU => Ok(CPU.into()),
        _ => Err("expected `cpu` or `cuda:N`"),
    }
}

fn parse_fraction(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|fraction| *fraction > 0.0 && *fraction <= 1.0).ok_or("expected a number above 0 and at most 1")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::local::UpArgs;

    fn flags(words: &str, nodes: usize) -> Result<Vec<String>, clap::Error> {
        let args = UpArgs::try_parse_from("up --model m".split(' ').chain(words.split(' ')))?;
        Ok((0..nodes).map(|index| args.devices.flags(index, nodes).join(" ")).collect())
    }

    #[test]
    fn nodes_take_the_devices_in_turn_and_divide_a_shared_one() {
        let gpu = |ordinal, share| format!("--device=cuda:{ordinal} --gpu-memory-utilization={share}");
        assert_eq!(flags("--device cuda:0,cuda:1", 3).unwrap(), [gpu(0, 0.45), gpu(1, 0.9), gpu(0, 0.45)]);
        assert_eq!(flags("--device cuda:2,cuda:02 --gpu-memory-utilization 0.5", 2).unwrap(), [gpu(2, 0.25), gpu(2, 0.25)]);
        let mixed = flags("--device cuda:0,cpu --kv-host-size 1KiB", 2).unwrap();
        assert_eq!(mixed, [gpu(0, 0.9) + " --kv-host-size=1024", "--device=cpu".into()]);
        for wrong in ["--device cuda", "--device cuda:0,", "--device 0,1", "--gpu-memory-utilization 90"] {
            assert!(flags(wrong, 1).is_err(), "{wrong}");
        }
    }
}
