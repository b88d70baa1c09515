//! Plans of format 3, in which several tenants each send their own workload.
//!
//! The lines are those of format 2, and each class is named `TENANT/KIND`. A tenant may be a closed loop. The sessions that its users
//! have yet to reach are then due at [`QUEUED_NS`]: the next of them begins when another session of that tenant ends.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use millrace_files::overwrite;

use crate::generate::Generated;
use crate::kind::class_and_kind;
use crate::plan::{Answers, Class, Header, Namer, Plan, Planned, parse_vocabulary};
use crate::rng::prf;
use crate::workload::Workload;

/// The `millload_plan` of a plan with tenants.
pub const VERSION: u32 = 3;
/// The due time of a session that waits for a user of its tenant's closed loop.
pub const QUEUED_NS: u64 = u64::MAX;
/// Flags that hold for a whole plan, and so for no single tenant.
const PLAN_FLAGS: [&str; 3] = ["--vocabulary", "--answers", "--outputs"];

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millload plan mix 'agents: coding-agents --users 16' \\\n    \
    'chat: random --rate 10 --requests 3000 --prompt ~1000:0.8 --output ~200:0.8' \\\n    \
    'batch: random --arrivals closed --users 64 --requests 5000 --prompt 8000 --output 20'")]
pub(crate) struct MixArgs {
    /// A tenant's name, a colon, and any other workload of `millload plan` with its flags
    #[arg(required = true, value_name = "TENANT: WORKLOAD")]
    tenants: Vec<String>,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The users of each closed loop start evenly over this time
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    ramp_up: u32,
    /// Token ids of prompts
    #[arg(long, default_value = "1000..30000")]
    vocabulary: String,
    /// Which earlier outputs later turns contain
    #[arg(long, visible_alias = "outputs", value_name = "KIND", value_enum, default_value = "real")]
    answers: Answers,
}

/// What follows a tenant's name.
#[derive(Parser)]
#[command(no_binary_name = true)]
struct Line {
    #[command(subcommand)]
    workload: AnyWorkload,
}

#[derive(Subcommand)]
enum AnyWorkload {
    #[command(flatten)]
    Made(Workload),
    #[command(flatten)]
    Generated(Generated),
}

impl MixArgs {
    /// `out` is where the plan will be saved, which must be none of the tenants' inputs.
    pub fn plan(&self, out: &Path) -> Result<Plan> {
        let vocabulary = parse_vocabulary(&self.vocabulary)?;
        let mut mixer = Mixer {
            ramp_up_ns: u64::from(self.ramp_up) * 1_000_000_000,
            namer: Namer::new(self.seed, vocabulary),
            classes: Vec::new(),
            requests: Vec::new(),
            sessions: 0,
        };

        let mut parts: Vec<(&str, Header)> = Vec::new();
        for (number, text) in (0..).zip(&self.tenants) {
            let (name, words) = text.split_once(':').with_context(|| format!("{text:?}: expected TENANT: WORKLOAD"))?;
            let name = name.trim();
            let is_name =
                !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'));
            ensure!(is_name, "{name:?} is no tenant's name: it may have a-z, 0-9, -, _ and .");
            ensure!(parts.iter().all(|(other, _)| *other != name), "the tenant {name:?} is named twice");

            let plan = own_plan(words, self.seed.wrapping_add(number), out).with_context(|| format!("tenant {name}"))?;
            mixer.add(name, number, &plan)?;
            parts.push((name, plan.header));
        }

        let described = |part: fn(&Header) -> String| {
            Vec::from_iter(parts.iter().map(|(name, header)| format!("{name}: {}", part(header)))).join("; ")
        };
        let header = Header {
            millload_plan: VERSION,
            seed: self.seed,
            workload: described(|header| crate::describe::workload(&header.workload)),
            arrivals: described(|header| header.arrivals.clone()),
            users: None,
            block_tokens: parts[0].1.block_tokens,
            vocabulary,
            answers: self.answers,
            classes: mixer.classes,
            requests: 0,
        };

        // The sort is stable, so the turns of a queued session stay in order.
        mixer.requests.sort_by_key(|request| request.due_ns);
        for (i, request) in (0..).zip(&mut mixer.requests) {
            request.i = i;
        }
        Plan::new(header, mixer.requests)
    }
}

/// One tenant's plan. Without a seed of its own it gets `seed`, so that two tenants with the same workload differ.
fn own_plan(words: &str, seed: u64, out: &Path) -> Result<Plan> {
    let mut words = Vec::from_iter(words.split_whitespace().map(str::to_owned));
    let has = |words: &[String], flag: &str| words.iter().any(|word| word.split('=').next() == Some(flag));
    for flag in PLAN_FLAGS {
        ensure!(!has(&words, flag), "{flag} holds for all tenants; give it to `mix`");
    }
    ensure!(!words.is_empty(), "expected a workload, such as `random --rate 5`");
    if !has(&words, "--seed") {
        words.push(format!("--seed={seed}"));
    }

    match Line::try_parse_from(&words)?.workload {
        AnyWorkload::Made(workload) => {
            overwrite::check(out, &workload.inputs())?;
            workload.plan()
        }
        AnyWorkload::Generated(workload) => workload.plan(),
    }
}

struct Mixer {
    ramp_up_ns: u64,
    namer: Namer,
    classes: Vec<Class>,
    requests: Vec<Planned>,
    sessions: u32,
}

impl Mixer {
    fn add(&mut self, tenant: &str, number: u64, plan: &Plan) -> Result<()> {
        let slo = plan.header.classes[0].slo;
        ensure!(plan.header.classes.iter().all(|class| class.slo == slo), "tenant {tenant}: a tenant has one SLO; use two tenants");
        let mut classes = Vec::new();
        for class in 0..plan.header.classes.len() as u16 {
            let name = format!("{tenant}/{}", class_and_kind(plan, class).1.name());
            if self.classes.iter().all(|known| known.name != name) {
                self.classes.push(Class { name: name.clone(), slo });
            }
            let at = self.classes.iter().position(|known| known.name == name).expect("it is listed");
            classes.push(u16::try_from(at).context("too many tenants")?);
        }

        for (place, unit) in (0..).zip(plan.units()) {
            let first = &plan.requests[unit[0] as usize];
            let start_ns = match plan.header.users.map(u64::from) {
                None => first.due_ns,
                Some(users) if place < users => self.ramp_up_ns / users * place,
                Some(_) => QUEUED_NS,
            };
            let session = first.session.map(|_| self.sessions);
            self.sessions += u32::from(session.is_some());

            for i in unit {
                let mut request = plan.requests[i as usize].clone();
                request.due_ns = start_ns.saturating_add(request.due_ns.saturating_sub(first.due_ns));
                request.class = classes[usize::from(request.class)];
                request.session = session;
                // Tenants share no prefix, also where they are sent as one.
                let mut before = 0;
                for piece in &mut request.prompt {
                    piece.key = self.namer.key(before, prf(number, piece.key, 0));
                    before = piece.key;
                }
                self.requests.push(request);
            }
        }
        Ok(())
    }
}

/// Whether some tenant of a plan is a closed loop.
#[must_use]
pub fn has_closed_loop(plan: &Plan) -> bool {
    plan.header.millload_plan == VERSION && plan.requests.iter().any(|request| request.due_ns == QUEUED_NS)
}

/// The requests that arrive at their own pace, which are those of the tenants that are no closed loop.
#[must_use]
pub fn open_requests(plan: &Plan) -> Vec<&Planned> {
    let tenant = |request: &Planned| class_and_kind(plan, request.class).0;
    let queued = plan.requests.iter().filter(|request| plan.header.millload_plan == VERSION && request.due_ns == QUEUED_NS);
    let closed = HashSet::<_>::from_iter(queued.map(tenant));
    plan.requests.iter().filter(|request| !closed.contains(tenant(request))).collect()
}

/// The sessions that wait for a user of their tenant's closed loop. A single request counts as a session.
#[derive(Debug, Default)]
pub struct Queued {
    by_tenant: HashMap<String, VecDeque<Vec<u32>>>,
}

impl Queued {
    /// Takes the queued sessions out of `units`, which are some of [`Plan::units`] in their order. Also returns the sessions that must
    /// begin at once, because none of their tenant's users is among `units`.
    pub fn take(plan: &Plan, units: &mut Vec<Vec<u32>>) -> (Self, Vec<Vec<u32>>) {
        let first = |unit: &[u32]| &plan.requests[unit[0] as usize];
        let tenant = |unit: &[u32]| class_and_kind(plan, first(unit).class).0;
        let mut by_tenant: BTreeMap<&str, VecDeque<Vec<u32>>> = BTreeMap::new();
        if plan.header.millload_plan == VERSION {
            for unit in units.extract_if(.., |unit| first(unit).due_ns == QUEUED_NS) {
                by_tenant.entry(tenant(&unit)).or_default().push_back(unit);
            }
        }

        let without_user = by_tenant.iter_mut().filter(|(name, _)| units.iter().all(|unit| tenant(unit) != **name));
        let at_once = without_user.filter_map(|(_, queue)| queue.pop_front()).collect();
        (Self { by_tenant: by_tenant.into_iter().map(|(name, queue)| (name.to_owned(), queue)).collect() }, at_once)
    }

    /// The session that begins now that the session of `ended` is over.
    pub fn next(&mut self, plan: &Plan, ended: &Planned) -> Option<Vec<u32>> {
        self.by_tenant.get_mut(class_and_kind(plan, ended.class).0)?.pop_front()
    }
}
