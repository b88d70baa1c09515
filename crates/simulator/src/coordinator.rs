//! The coordinators: their settings, their timers, and the way of their outputs. Each is a [`millrace_control::drive::InMemory`].

use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Answer, Command, Entry, PolicyCommand, Spec, TenantSetting};
use millrace_control::SharedCluster;
use millrace_control::decisions::Decisions;
use millrace_control::dispatcher::WaitReason;
use millrace_control::drive::InMemory;
use millrace_control::gateway::Gateway;
use millrace_control::models::{Models, Served, Weights};
use millrace_control::pause::Answered;
use millrace_control::rotation::{GatewayLoad, Rotation};
use millrace_control::routing::Routing;
use millrace_control::types::{DEFAULT_TENANT, Output, RequestSpec, SubmitError};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{ReplicaId, RequestId, Time};
use millrace_types::sampling::mix;

use crate::events::Event;
use crate::network::End;
use crate::{Setup, SetupError, Simulator};

const NO_TIMER: Time = Time(u64::MAX);
/// Tokens at each end by which prompts are told apart. Shorter prompts share no gateway.
const HASHED_TOKENS: usize = 256;

pub(crate) struct Coordinator {
    pub machine: InMemory,
    pub timer: Time,
}

/// The coordinators of a cluster, with its tenants and settings in their log. `base` is [`Time`] 0.
pub(crate) fn start(setup: &Setup, base: Instant) -> Result<Vec<Coordinator>, SetupError> {
    let cluster = SharedCluster::default();
    let start = |replica| {
        let routing = Routing::new(base, Decisions::default());
        routing.place_by(setup.policy);
        routing.serve_late(setup.serves_late);
        setup.nominal_cap().into_iter().for_each(|cap| routing.zones.cap(cap));
        let served = Served::new(setup.identity(), Weights::Local).with_windows(setup.windows());
        let gateway = Gateway::serving(replica, Models::new(vec![served]), cluster.clone(), Default::default(), routing);
        // `millload size` gives gateways the memory for their requests.
        gateway.registry.raise_capacity(u32::MAX as usize);
        let machine = InMemory::new(base, gateway);
        Coordinator { machine, timer: NO_TIMER }
    };
    let coordinators: Vec<_> = (1..=setup.gateways.into()).map(ReplicaId).map(start).collect();
    configure(&coordinators[0].machine, setup)?;
    Ok(coordinators)
}

fn configure(leader: &InMemory, setup: &Setup) -> Result<(), SetupError> {
    for (number, name) in (1u64..).zip([DEFAULT_TENANT].into_iter().chain(setup.tenants.iter().map(|(name, _)| name.as_str()))) {
        let mut key = TenantKey([0; 32]);
        key.0[..8].copy_from_slice(&number.to_le_bytes());
        if !matches!(leader.commit(&Entry::Command(Command::PutTenant { name: name.into(), key })), Answer::Tenant(_)) {
            return Err(SetupError(format!("{name:?} cannot be the name of a tenant")));
        }
    }
    for (tenant, weight) in setup.tenants.iter().cloned() {
        leader.commit(&Entry::SetTenantSettings { tenant, values: vec![(TenantSetting::WEIGHT, weight.into())] });
    }
    for (tenant, setting, value) in setup.tenant_settings.iter().cloned() {
        leader.commit(&Entry::SetTenantSettings { tenant, values: vec![(setting, value)] });
    }
    setup.settings.iter().try_for_each(|(key, value)| set(leader, key, value))
}

fn set(leader: &InMemory, key: &str, value: &str) -> Result<(), SetupError> {
    let known = || Spec::keys().join(", ");
    let spec = Spec::of(key).ok_or_else(|| SetupError(format!("{key:?} is no setting; there are {}", known())))?;
    let set = vec![(key.to_owned(), Some(spec.parse(value).map_err(|error| SetupError(error.to_string()))?))];
    leader.gateway().cluster.read().config().plan(None, &set).map_err(|error| SetupError(error.to_string()))?;
    leader.commit(&Entry::Command(Command::Policy(PolicyCommand::SetConfig { if_version: None, set })));
    Ok(())
}

/// The low half breaks the router's ties, so it has to look random.
fn request_id(number: u64) -> RequestId {
    RequestId(u128::from(number) << 64 | u128::from(mix(number)))
}

const fn number(id: RequestId) -> u64 {
    (id.0 >> 64) as u64
}

impl Simulator {
    /// Starts a request now, under a number that no other has had. Its outputs come from [`Self::run_until`]. Gateways take
    /// requests in turn, as behind the failover proxy.
    ///
    /// # Errors
    /// The gateway refuses it.
    pub fn submit(&mut self, number: u64, spec: RequestSpec) -> Result<(), SubmitError> {
        let ends = spec.tokens.iter().take(HASHED_TOKENS).chain(spec.tokens.iter().rev().take(HASHED_TOKENS));
        let prompt = ends.fold(spec.tokens.len() as u64, |hash, token| mix(hash ^ u64::from(*token)));
        let prompt = (spec.tokens.len() >= HASHED_TOKENS && !self.rotation.continues(spec.session)).then_some(prompt);
        let load =
            |(name, coordinator): (u8, &Coordinator)| GatewayLoad::new(&[name], coordinator.machine.gateway().registry.running());
        let home = Rotation::home(spec.session, &Vec::from_iter((0..).zip(&self.coordinators).map(load)));
        let at = self.rotation.next_of(self.base + Duration::from_micros(self.now.0), prompt, home) % self.coordinators.len();
        self.submit_at(at, number, spec)
    }

    /// [`Self::submit`] for a client that talks to one gateway, counted from 0.
    ///
    /// # Errors
    /// The gateway refuses it.
    pub fn submit_at(&mut self, at: usize, number: u64, spec: RequestSpec) -> Result<(), SubmitError> {
        self.idle.request_began();
        self.coordinate(at, |machine, now| machine.submit(now, request_id(number), spec))
            .inspect_err(|_| self.idle.request_ended(self.now))
    }

    /// Request `number` has had a final answer, and the next question will begin with `history`.
    pub fn prefill_during_pause(&mut self, number: u64, history: RequestSpec, answered: Answered) {
        let id = RequestId(!request_id(number).0);
        let at = number as usize % self.coordinators.len();
        self.coordinate(at, |machine, now| machine.gateway().prefill_during_pause(now, id, history, answered, None));
    }

    /// What a request waits for at its gateway; `None` if it does not wait there.
    #[must_use]
    pub fn waits_for(&self, number: u64) -> Option<WaitReason> {
        self.gateways().find_map(|gateway| gateway.waits_for(request_id(number))).map(|(reason, _)| reason)
    }

    /// The client of a request leaves.
    pub fn cancel(&mut self, number: u64) {
        for at in 0..self.coordinators.len() {
            self.coordinate(at, |machine, now| machine.cancel(now, request_id(number)));
        }
    }

    pub(crate) fn on_coordinator_timer(&mut self, at: usize) {
        if self.coordinators[at].timer == self.now {
            self.coordinators[at].timer = NO_TIMER;
            self.coordinate(at, InMemory::tick);
        }
    }

    /// Calls a coordinator, passes on its frames and outputs, and sets its timer.
    pub(crate) fn coordinate<T>(&mut self, at: usize, call: impl FnOnce(&mut InMemory, Instant) -> T) -> T {
        let now = self.base + Duration::from_micros(self.now.0);
        let result = call(&mut self.coordinators[at].machine, now);
        while let Some((link, frame)) = self.coordinators[at].machine.poll_frame() {
            self.send(link, End::Coordinator(at), frame);
        }
        let Coordinator { machine, timer } = &mut self.coordinators[at];
        while let Some((id, mut output)) = machine.poll_output() {
            if let Output::Finished { stats, .. } = &mut output
                && let Some(transfer) = &mut stats.usage.timings.handover
            {
                transfer.bytes = self.setup.real_bytes(transfer.bytes);
            }
            if matches!(output, Output::Finished { .. } | Output::Failed { .. }) {
                self.idle.request_ended(self.now);
            }
            self.outputs.push_back((number(id), output));
        }
        let deadline = self.now.after(machine.deadline().saturating_duration_since(now).as_nanos().div_ceil(1000) as u64);
        if deadline < *timer {
            *timer = deadline;
            self.queue.push(deadline, Event::Coordinator(at));
        }
        result
    }
}
