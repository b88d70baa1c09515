//! Default limits that a node lowers to leave memory for KV, and what a refusal advises.

use millrace_checkpoint::spec::Parallel;
use millrace_options::StepFlags;
use millrace_timing::Precision;

use super::*;

fn on_h100s(model: &str, weights: Precision, parallel: Parallel) -> Setup {
    let model = Model::open(model, KvDtype::Bf16, 64).unwrap().with_weights(weights);
    let mut setup = Setup::new(model, Device::open("h100").unwrap());
    setup.decode.parallel = parallel;
    setup
}

fn step(setup: &Setup) -> (u32, u32) {
    let limits = setup.limits(&setup.decode).unwrap();
    (limits.step_tokens, limits.sequences)
}

#[test]
fn only_unstated_limits_are_lowered_and_only_for_a_small_pool() {
    assert_eq!(step(&on_h100s("llama-8b", Precision::Bf16, Parallel::SINGLE)), (8192, 1024));
    let mut setup = on_h100s("qwen3-32b", Precision::Bf16, Parallel::SINGLE);
    assert_eq!(step(&setup), (1024, 128));
    let lowered_tokens = setup.device_tokens(&setup.decode).unwrap();
    let mut flags = StepFlags { step_tokens: Some(8192), ..Default::default() };
    setup.size_steps(flags);
    assert_eq!(step(&setup).0, 8192);
    assert!(step(&setup).1 < 1024);
    flags.max_num_seqs = Some(1024);
    setup.size_steps(flags);
    assert_eq!(step(&setup), (8192, 1024));
    assert!(3 * setup.device_tokens(&setup.decode).unwrap() < 2 * lowered_tokens);
}

#[test]
fn a_refusal_names_layouts_that_fit() {
    let setup = on_h100s("llama-70b", Precision::Bf16, Parallel::SINGLE);
    let error = setup.device_tokens(&setup.decode).unwrap_err().to_string();
    assert!(error.contains("as in --tensor-parallel-size 2 --pipeline-parallel-size 1 ("), "{error}");
    assert!(!error.contains("--step-tokens") && !error.contains("--data-parallel-size"), "{error}");
}

mod slow {
    use super::*;

    #[test]
    fn deepseek_v3_2_on_sixteen_data_parallel_ranks_has_the_pool_and_limits_of_model_show() {
        let setup = on_h100s("deepseek-v3.2", Precision::Fp8, Parallel::new(1, 1, true).with_data(16));
        let tokens = setup.device_tokens(&setup.decode).unwrap();
        // `millctl model show` gives 99,648 for the published config.
        assert!((99_000..100_500).contains(&tokens), "{tokens}");
        assert_eq!(step(&setup), (1024, 128));
    }
}
