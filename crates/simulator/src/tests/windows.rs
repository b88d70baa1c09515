//! Models with sliding windows or recurrent states. Expected sizes are worked out here from the published shapes.

use super::*;

const GIB: u64 = 1 << 30;
const HISTORY_TOKENS: u32 = 32_768;

/// A model, and the bytes that its KV takes in bf16.
struct Case {
    config: String,
    /// Of one token, in the layers that keep every token.
    token_bytes: u64,
    /// Of a running sequence, in the other layers.
    sequence_bytes: u64,
}

fn layer_types(layers: usize, period: usize, other: &str) -> String {
    let kind = |layer: usize| if layer.is_multiple_of(period) { "full_attention" } else { other };
    format!("{:?}", (1..=layers).map(kind).collect::<Vec<_>>())
}

/// gpt-oss-20b: every second of 24 layers has a window of 128 tokens. A node keeps 64 more, and the block that it writes.
fn gpt_oss() -> Case {
    let config = format!(
        r#"{{"model_type": "gpt_oss", "hidden_size": 2880, "intermediate_size": 2880, "num_hidden_layers": 24, "head_dim": 64,
        "num_attention_heads": 64, "num_key_value_heads": 8, "vocab_size": 201088, "max_position_embeddings": 131072,
        "num_local_experts": 32, "num_experts_per_tok": 4, "sliding_window": 128, "layer_types": {}}}"#,
        layer_types(24, 2, "sliding_attention")
    );
    let layer_bytes = 2 * 8 * 64 * 2;
    Case { config, token_bytes: 12 * layer_bytes, sequence_bytes: 12 * layer_bytes * (128 + 64 + 64) }
}

/// Gemma 3 12B: five of six of its 48 layers have a window of 1,024 tokens. A node keeps 128 more, and the block that it writes.
fn gemma() -> Case {
    let config = format!(
        r#"{{"model_type": "gemma3_text", "hidden_size": 3840, "intermediate_size": 15360, "num_hidden_layers": 48, "head_dim": 256,
        "num_attention_heads": 16, "num_key_value_heads": 8, "vocab_size": 262208, "max_position_embeddings": 131072,
        "sliding_window": 1024, "layer_types": {}}}"#,
        layer_types(48, 6, "sliding_attention")
    );
    let layer_bytes = 2 * 8 * 256 * 2;
    Case { config, token_bytes: 8 * layer_bytes, sequence_bytes: 40 * layer_bytes * (1024 + 128 + 64) }
}

/// Qwen3.5 9B: three of four of its 32 layers have a state in f32, with a convolution's last three inputs. A sequence keeps two.
fn qwen() -> Case {
    let config = format!(
        r#"{{"model_type": "qwen3_5_text", "hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 32, "head_dim": 256,
        "num_attention_heads": 16, "num_key_value_heads": 4, "vocab_size": 248320, "max_position_embeddings": 262144,
        "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_num_key_heads": 16,
        "linear_num_value_heads": 32, "layer_types": {}}}"#,
        layer_types(32, 4, "linear_attention")
    );
    let state_bytes = 4 * (32 * 128 * 128 + 3 * (16 + 16 + 32) * 128);
    Case { config, token_bytes: 8 * 2 * 4 * 256 * 2, sequence_bytes: 2 * 24 * state_bytes }
}

fn cases() -> [Case; 3] {
    [gpt_oss(), gemma(), qwen()]
}

impl Case {
    /// One node whose GPU has so much KV memory, and whose host has only a copy of that.
    fn setup(&self, device_bytes: u64) -> Setup {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("config.json"), &self.config).unwrap();
        let mut setup = setup(0, 1);
        setup.model = Model::open(folder.path().to_str().unwrap(), KvDtype::Bf16, 64).unwrap();
        setup.device_blocks = Some(device_bytes.div_ceil(setup.block_bytes()) as u32);
        setup.host_bytes = Some(0);
        setup.storage_bytes_per_s = 2e10;
        setup.write_delay_us = Some(0);
        setup
    }

    fn running_bytes(&self) -> u64 {
        u64::from(HISTORY_TOKENS) * self.token_bytes + self.sequence_bytes
    }

    /// An idle history also keeps a grid of windows, which adds at most an eighth.
    fn idle_bytes(&self) -> u64 {
        self.running_bytes() + u64::from(HISTORY_TOKENS) * self.token_bytes / 8
    }
}

/// Sends so many histories one after the other. Returns whether the next turn of the first still finds all of it.
fn keeps_the_first_of(histories: u32, setup: Setup) -> bool {
    let mut turns: Vec<_> = (0..histories).map(|topic| request(topic, HISTORY_TOKENS, 2)).collect();
    turns.push(request(0, HISTORY_TOKENS + 100, 2));
    let block_tokens = u32::from(setup.model.layout.block_tokens);
    last_in_turn(setup, &turns).usage.cached_tokens > HISTORY_TOKENS - block_tokens
}

#[test]
fn a_gpu_holds_the_tokens_that_its_layers_without_windows_allow() {
    for case in cases() {
        let mut setup = case.setup(16 * GIB);
        setup.host_bytes = None;
        let expected = (16 * GIB - case.sequence_bytes) / case.token_bytes;
        let ratio = setup.device_tokens(&setup.decode).unwrap() as f64 / expected as f64;
        // The pages of a model with states have up to a tenth of padding.
        assert!((0.9..1.01).contains(&ratio), "{ratio}: {}", case.config);
        let ratio = setup.history_bytes(HISTORY_TOKENS.into()) as f64 / case.idle_bytes() as f64;
        assert!((0.85..1.1).contains(&ratio), "{ratio}: {}", case.config);
    }
}

#[test]
fn as_many_sequences_decode_together_as_fit_with_their_windows() {
    for case in cases() {
        let mut setup = case.setup(case.running_bytes() * 38 / 10);
        setup.host_bytes = Some(64 * GIB);
        let mut simulator = Simulator::new(setup).unwrap();
        for number in 0..5 {
            simulator.submit(number, request(number as u32, HISTORY_TOKENS, 600)).unwrap();
        }
        let mut decoding = std::collections::BTreeSet::new();
        while let Some((number, output)) = simulator.run_until(60_000_000) {
            match output {
                Output::Token { .. } => _ = decoding.insert(number),
                Output::Finished { .. } => break,
                _ => {}
            }
        }
        assert_eq!(decoding.len(), 3, "{}", case.config);
    }
}

#[test]
fn each_tier_keeps_as_many_histories_as_its_bytes_allow() {
    type Resize = fn(&mut Setup, u64);
    let tiers: [(&str, Resize); 2] =
        [("host", |setup, bytes| setup.host_bytes = Some(bytes)), ("disk", |setup, bytes| setup.disk_bytes = bytes)];
    for case in cases() {
        for (tier, resize) in tiers {
            let mut setup = case.setup(2 * case.idle_bytes());
            resize(&mut setup, 6 * case.idle_bytes());
            assert!(keeps_the_first_of(5, setup.clone()), "{tier}: {}", case.config);
            assert!(!keeps_the_first_of(8, setup), "{tier}: {}", case.config);
        }
    }
}

#[test]
fn transfers_and_shared_storage_leave_out_the_windows_that_no_hit_needs() {
    for case in cases() {
        let mut split = case.setup(2 * case.idle_bytes());
        split.prefill.replicas = 1;
        split.policy = Policy::Split;
        let sent = last_in_turn(split, &[request(0, HISTORY_TOKENS, 20)]).usage.timings.handover.unwrap().bytes;
        let ratio = sent as f64 / case.running_bytes() as f64;
        assert!((0.95..1.12).contains(&ratio), "{ratio}: {}", case.config);

        let mut shared = case.setup(2 * case.idle_bytes());
        assert!(!keeps_the_first_of(4, shared.clone()), "{}", case.config);
        shared.shared_bytes = 6 * case.idle_bytes();
        assert!(keeps_the_first_of(4, shared), "{}", case.config);
    }
}

#[test]
fn the_default_host_pool_has_room_for_the_states_of_the_gpus_blocks() {
    let ratio = |case: Case| {
        let mut setup = case.setup(GIB);
        setup.device_blocks = None;
        setup.host_bytes = None;
        let bytes = setup.pool_bytes(&setup.decode).unwrap();
        (bytes.host as f64 / bytes.device as f64).round()
    };
    assert_eq!(cases().map(ratio), [2.0, 2.0, 4.0]);
}
