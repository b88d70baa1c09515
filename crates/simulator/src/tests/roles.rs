//! A cluster that was started with the wrong split for its load serves as much as aggregated nodes.

use super::*;

const CLIENTS: u64 = 32;
const WARM_UP_TOKENS: u32 = 4_000;
const MEASURED_TOKENS: u32 = 20_000;

/// Mean tokens of a prompt and of an answer.
type Mix = (u32, u32);

/// Its GPUs compute so slowly that every token costs about 2 ms. Batches then gain nothing, and an idle node is a loss.
fn cluster(prefill: u32, decode: u32, policy: Policy) -> Setup {
    let mut setup = setup(prefill, decode);
    setup.device.datasheet.tflops = 10.0;
    setup.policy = policy;
    setup
}

/// Unequal lengths, or the requests would end in waves.
fn numbered(number: u64, (prompt, answer): Mix) -> RequestSpec {
    let [prompt, answer] = [prompt, answer].map(|mean| (mean / 2 + mean * (number as u32 * 7 % 17) / 16).max(2));
    request(number as u32, prompt, answer)
}

/// Tokens a second for clients that each send one request after another.
fn throughput(setup: Setup, mix: Mix) -> f64 {
    let mut simulator = Simulator::new(setup).unwrap();
    (0..CLIENTS).for_each(|number| simulator.submit(number, numbered(number, mix)).unwrap());
    let mut next = CLIENTS;
    let mut serve = |least: u32| {
        let (began_us, mut tokens) = (simulator.now_us(), 0);
        while tokens < least {
            match simulator.run_until(began_us + 600_000_000).expect("requests are answered").1 {
                Output::Finished { stats, .. } => {
                    tokens += stats.usage.prompt_tokens + stats.usage.completion_tokens - 1;
                    simulator.submit(next, numbered(next, mix)).unwrap();
                    next += 1;
                }
                output => assert!(matches!(output, Output::Prefilled { .. } | Output::Token { .. }), "{output:?}"),
            }
        }
        f64::from(tokens) * 1e6 / (simulator.now_us() - began_us) as f64
    };
    serve(WARM_UP_TOKENS);
    serve(MEASURED_TOKENS)
}

fn serves_as_much_as_aggregated_nodes(prefill: u32, decode: u32, mix: Mix) {
    let aggregated = throughput(cluster(0, 4, Policy::Whole), mix);
    let [elastic, fixed] =
        [Policy::Auto, Policy::Split].map(|policy| throughput(cluster(prefill, decode, policy), mix) / aggregated);
    println!("{prefill}+{decode} nodes serve {elastic:.3} of four aggregated ones, and {fixed:.3} with a fixed split");
    assert!(fixed < 0.5, "the split is not wrong for this load: {fixed:.3}");
    assert!(elastic >= 0.95, "{prefill}+{decode} nodes serve {elastic:.3} of four aggregated ones");
}

#[test]
fn three_prefill_nodes_do_not_lose_on_long_answers() {
    serves_as_much_as_aggregated_nodes(3, 1, (8, 48));
}

#[test]
fn three_decode_nodes_do_not_lose_on_long_prompts() {
    serves_as_much_as_aggregated_nodes(1, 3, (64, 2));
}
