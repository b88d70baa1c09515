//! The dispatcher's rules under load, in virtual time.

use millrace_judge::cases::{self, Case, deadlines, mixed};

fn holds(case: Case, seeds: u64) {
    (1..=seeds).for_each(|seed| println!("seed {seed}: {}", case(seed)));
}

#[test]
fn quick_a_flood_at_most_doubles_a_light_tenants_ttft() {
    holds(cases::light_tenant, 6);
}

#[test]
fn quick_short_prompts_do_not_starve_a_long_one() {
    holds(cases::starvation, 1);
}

#[test]
fn quick_clients_that_leave_do_not_close_the_queue() {
    holds(cases::impatience, 1);
}

#[test]
fn quick_a_large_prompt_yields_to_small_ones_but_is_not_refused_again_and_again() {
    holds(deadlines::yielding, 2);
    holds(deadlines::long_prompts, 2);
}

#[test]
fn quick_serving_late_refuses_nothing() {
    holds(deadlines::serving_late, 1);
}

#[test]
fn quick_nobody_waits_beside_idle_nodes() {
    holds(cases::idle_nodes, 3);
}

#[test]
fn quick_large_tool_results_hold_nobody_in_a_cache_that_is_half_full() {
    holds(cases::large_tool_results, 3);
}

#[test]
fn quick_a_request_moves_from_a_full_node_to_a_free_one() {
    holds(mixed::full_beside_free, 6);
}

#[test]
fn quick_small_requests_of_any_gateway_do_not_starve_a_large_one() {
    holds(mixed::large_among_small, 2);
}

#[test]
fn quick_a_light_tenants_burst_takes_only_its_share_of_a_node() {
    holds(mixed::light_burst, 1);
}

#[test]
fn quick_a_light_tenant_passes_preempted_sequences() {
    holds(mixed::outgrown_pool, 1);
}

#[test]
fn quick_flex_work_is_free_capacity_at_every_gateway() {
    holds(mixed::flex_elsewhere, 2);
}

#[test]
fn quick_another_tenants_prompts_at_most_double_a_step() {
    holds(mixed::shared_steps, 1);
}

#[test]
fn quick_a_burst_on_new_nodes_holds_no_other_tenant() {
    holds(mixed::burst_at_start, 2);
}

#[test]
fn quick_granted_priorities_starve_no_other_tenant() {
    holds(mixed::granted_flood, 1);
}

mod slow {
    use super::*;

    #[test]
    fn generated_mixes_have_every_property() {
        for seed in [3, 5, 8] {
            println!("{}", millrace_judge::properties::assert_holds(seed, ""));
        }
    }

    #[test]
    fn a_small_request_passes_a_backlog_of_short_turns_under_an_slo() {
        millrace_judge::properties::assert_holds(9001, "a small request");
    }

    #[test]
    fn a_small_request_passes_documents_on_their_node_under_an_slo() {
        for seed in [30024, 30031] {
            millrace_judge::properties::assert_holds(seed, "a small request");
        }
    }

    #[test]
    fn cached_turns_go_first_also_if_each_user_is_a_tenant() {
        millrace_judge::properties::assert_holds(9011, "splitting a tenant");
    }

    #[test]
    fn a_disk_that_is_a_little_slower_than_prefill_does_not_hold_chats_back() {
        millrace_judge::properties::assert_holds(20013, "a disk");
    }

    #[test]
    fn a_slow_disk_is_not_read_for_what_another_node_has_in_memory() {
        millrace_judge::properties::assert_holds(50019, "a disk");
    }

    #[test]
    fn a_small_request_passes_its_tenants_reservations_in_a_pool_that_large_ones_fill() {
        for seed in [30032, 50037, 50059] {
            millrace_judge::properties::assert_holds(seed, "a small request");
        }
    }

    #[test]
    fn flex_prompts_on_another_node_do_not_slow_agents_to_their_slo() {
        millrace_judge::properties::assert_holds(40015, "another node");
    }

    #[test]
    fn short_sequences_do_not_keep_a_long_one_from_its_step_time() {
        holds(mixed::long_context, 1);
    }

    #[test]
    fn prompts_that_wait_for_blocks_stop_no_chat() {
        holds(mixed::small_beside_large, 2);
    }

    #[test]
    fn a_turn_that_waits_keeps_its_history() {
        holds(mixed::waiting_turn, 1);
    }

    #[test]
    fn weights_hold_for_tenants_at_different_gateways() {
        holds(mixed::tenants_apart, 3);
    }

    #[test]
    fn steps_meet_the_slo_of_each_tenant_that_is_in_them() {
        holds(mixed::own_slo, 1);
    }

    #[test]
    fn what_an_overloaded_node_serves_meets_the_tpot_slo() {
        holds(deadlines::tokens, 2);
        holds(deadlines::burst, 1);
    }

    #[test]
    fn sessions_that_outgrow_memory_take_turns() {
        holds(cases::sessions, 2);
    }

    #[test]
    fn a_session_that_takes_its_turn_evicts_no_admitted_history() {
        holds(cases::rollouts, 1);
    }

    #[test]
    fn one_tenants_sessions_do_not_keep_anothers_out() {
        holds(cases::sessions_of_two_tenants, 2);
    }

    #[test]
    fn weights_hold_under_an_slo() {
        holds(deadlines::weights, 2);
    }

    #[test]
    fn backlogged_tenants_get_service_within_an_eighth_of_their_weights() {
        holds(cases::weights, 4);
    }
}
