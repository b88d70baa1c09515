//! Worlds in which every answer is followed by a background prompt. That is another request's prompt, so later requests hit what it
//! has computed, or take it over. Their tokens show any wrong KV, and a calm world has no block or attempt left.

use millrace_control::pause::Answered;
use millrace_control::types::{RequestSpec, Timings};
use millrace_scheduler::batch::{BackgroundEnd, BackgroundStats};
use millrace_types::ids::TokenId;
use millrace_types::message::PromptImages;

use crate::event::Client;
use crate::gateway::{Desk, Gateway, name};
use crate::plan::{Plan, REPLICAS};
use crate::random::Random;
use crate::storage::Storage;
use crate::world::World;

/// No request moves to so many gateways.
const BACKGROUND_MOVES: u16 = 1 << 15;

/// What the nodes that live at a world's end have done in the background.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reached {
    /// Tokens computed.
    pub computed_tokens: u64,
    /// Those that a request hit.
    pub used_tokens: u64,
    /// Prompts that a request took over.
    pub taken_over: u64,
}

/// Runs the world of a seed for so many events. Some worlds have sliding windows, and some storage.
///
/// # Panics
/// When an invariant does not hold.
#[must_use]
pub fn run(seed: u64, events: u64) -> Reached {
    let mut random = Random::new(seed);
    let mut plan = Plan::draw(&mut random);
    plan.has_pauses = true;
    plan.shared = 900;
    plan.window = seed.is_multiple_of(3).then_some(6);
    let mut world = World::of_plan(plan, random, false);
    if seed.is_multiple_of(2) {
        let mut storage = Storage::draw(&world.plan, REPLICAS..world.hosts.len(), &mut world.random);
        storage.pack(&world.plan);
        world.storage = Some(storage);
    }
    while world.events < events {
        world.run_for(200_000);
    }
    world.become_calm();
    let stats: Vec<_> = world.hosts.iter().filter_map(|host| Some(host.node()?.machine.batch().background_stats())).collect();
    let sum = |of: fn(&BackgroundStats) -> u64| stats.iter().map(of).sum();
    Reached {
        computed_tokens: sum(|stats| stats.computed_tokens),
        used_tokens: sum(|stats| stats.used_tokens),
        taken_over: sum(|stats| stats.ended(BackgroundEnd::TakenOver)),
    }
}

impl Gateway {
    /// The request of client `id` has finished on the nodes that `timings` name.
    pub(crate) fn prefill_during_pause(&self, id: Client, timings: &Timings, desk: Desk<'_>) {
        let newest = self.requests.len() as Client;
        let other = if id.is_multiple_of(2) { newest } else { id.div_ceil(2) };
        let spec = self.requests[&other].spec();
        // Engines find a row's tenant by the client in its name.
        let request = name(other, BACKGROUND_MOVES | id as u16);
        let mut history = RequestSpec::greedy(spec.tenant.clone(), spec.tokens.clone(), 1);
        history.cache_salt.clone_from(&spec.cache_salt);
        // No prompt begins like this one, so the whole history counts as rewritten.
        let images = &PromptImages::default();
        let answered = Answered { prompt: &[TokenId::MAX; 2], images, answer: &[], has_reasoning: true, is_marked: false, timings };
        desk.replica.gateway.prefill_during_pause(desk.clock, request, history, answered, None);
    }
}
