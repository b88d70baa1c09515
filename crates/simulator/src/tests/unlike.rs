//! Small prefill nodes beside one large decode node: the default is about as fast as that fixed split.

use millrace_checkpoint::spec::Parallel;

use super::*;

const REQUESTS: u32 = 240;
const GAP_US: u64 = 16_000;

fn cluster(policy: Policy, pins_roles: bool) -> Setup {
    let mut setup = setup(2, 1);
    (setup.policy, setup.pins_roles, setup.device_blocks) = (policy, pins_roles, Some(4000));
    setup.decode.parallel = Parallel::new(4, 1, false);
    setup
}

/// The mean time of chats that arrive at a steady rate.
fn mean_us(setup: Setup) -> f64 {
    let mut simulator = Simulator::new(setup).unwrap();
    let mut times_us = Vec::new();
    let mut run_until = |simulator: &mut Simulator, until_us| {
        while let Some((_, output)) = simulator.run_until(until_us) {
            if let Output::Finished { stats, .. } = output {
                times_us.push(stats.usage.timings.total_us);
            }
        }
    };

    for number in 0..REQUESTS {
        let (prompt, answer) = (500 + number * 7 % 11 * 100, 100 + number * 5 % 13 * 20);
        simulator.submit(number.into(), request(number, prompt, answer)).unwrap();
        run_until(&mut simulator, u64::from(number + 1) * GAP_US);
    }
    run_until(&mut simulator, 60_000_000);
    assert_eq!(times_us.len(), REQUESTS as usize);
    times_us.iter().sum::<u64>() as f64 / f64::from(REQUESTS)
}

#[test]
fn the_default_and_pinned_roles_are_about_as_fast_as_a_fixed_split() {
    let split_us = mean_us(cluster(Policy::Split, false));
    for pins_roles in [false, true] {
        let ratio = mean_us(cluster(Policy::Auto, pins_roles)) / split_us;
        assert!(ratio <= 1.1, "requests take {ratio:.2} times as long as under --route split; pinned: {pins_roles}");
    }
}
