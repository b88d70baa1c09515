//! Planted bugs: each is run over seeds until enough of them show it, and must be found by an invariant that it breaks. A run that
//! goes wrong for another reason does not count, nor does a seed that goes wrong without the bug.

pub mod recorded;
mod scripts;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{self, PanicHookInfo, catch_unwind};

use anstream::println;
use millrace_judge::cases::{self, deadlines, mixed};
use millrace_judge::properties::assert_holds;
use millrace_types::planted::{Area, Bug, plant};

use crate::{Options, operations, run};

/// Seeds for a bug of the queue. Their scenarios are long, and the first few cover every variant.
const QUEUE_SEEDS: u64 = 6;
/// Seeds for a bug that costs only hits, once it is found. They take over a second each, and ten cover every kind of world.
const HISTORY_SEEDS: u64 = 10;

thread_local! {
    static LAST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// What a run of mutants takes.
#[derive(Clone, Copy, Debug)]
pub struct Search {
    /// The first seed.
    pub seed: u64,
    /// Events of each run before faults and clients stop.
    pub steps: u64,
    /// Each bug is run over so many seeds.
    pub seeds: u64,
    /// A bug that they do not show is run over more, so many in all.
    pub seeds_max: u64,
}

/// What became of one bug.
#[derive(Debug, Default)]
struct Finding {
    seeds: u64,
    first: Option<u64>,
    /// Seeds that found it, by invariant.
    by: BTreeMap<String, u64>,
    /// Seeds that went wrong in a way that the bug should not.
    otherwise: BTreeMap<String, u64>,
}

/// The invariants that a bug may break first: `I1` to `I8` as in [`crate::invariants`], or the machine whose `check()` stops.
fn breaks(bug: Bug) -> &'static [&'static str] {
    match bug {
        Bug::SkipDigest | Bug::DecodeEarly | Bug::TokenOffByOne | Bug::PublishUnverified => &["I2"],
        Bug::HashWithoutParent | Bug::HashWithoutSalt | Bug::DigestWithoutPlace => &["I2"],
        Bug::HashWithoutTenant => &["I2", "I8"],
        Bug::DrawByStep | Bug::FinEarly => &["I2"],
        Bug::SendUncomputed => &["I2", "I5"],
        Bug::SkipOneBlock => &["I2", "send.rs"],
        Bug::AbortUnsaid | Bug::DeclineUnheard => &["I1"],
        Bug::AskKept => &["I1", "arriving.rs", "node.rs"],
        Bug::LossUnheard => &["I1", "I3"],
        Bug::GateLeftOpen | Bug::FreeUndrained => &["I1", "I2", "I5"],
        Bug::CancelIgnored => &["I1", "I3"],
        Bug::CreditWithheld | Bug::CordonIgnored => &["I3"],
        Bug::DoubtForGood => &["I1"],
        Bug::TurnKept => &["I1", "I3"],
        Bug::TurnAlways => &["pace.rs"],
        Bug::RefusalUnsaid => &["node.rs"],
        Bug::DeadRoutable | Bug::ExcludedChosen => &["I3"],
        Bug::CreditOverrun => &["send.rs", "I7"],
        Bug::GenerationKept => &["I5"],
        Bug::SlotTwice | Bug::EvictInUse | Bug::EvictPinned | Bug::HitUnheld => &["pool.rs", "batch.rs"],
        Bug::FreeTwice | Bug::FreeForgotten | Bug::DeadlineForgotten => &["batch.rs"],
        Bug::CancelInFlight => &["pipeline.rs", "batch.rs"],
        Bug::FreeEarly | Bug::PreemptSent => &["I2", "I5", "node.rs"],
        Bug::PublishEarly | Bug::RecomputeSkipped | Bug::NothingToCompute => &["sequence.rs"],
        Bug::ResumeIndex | Bug::IndexTwice | Bug::UsageWrong | Bug::EndUnseen => &["I4"],
        Bug::EvictionUnsaid | Bug::DeltaGap | Bug::StaleSnapshot | Bug::PrefixOffByOne | Bug::AckOfAnother => &["I6"],
        Bug::DigestAlwaysSame | Bug::RestartKeepsEpoch | Bug::EpochIgnored => &["I6"],
        Bug::LeaseEndless | Bug::DeadKeepsBlocks => &["cluster.rs"],
        Bug::SnapshotForgetsSeq | Bug::StaleRead | Bug::EarlyAck => &["I6"],
        // A bug without an invariant is never found.
        _ => &[],
    }
}

/// The property of generated mixes that a bug breaks, if no smaller case shows it.
fn breaks_property(bug: Bug) -> Option<cases::Case> {
    Some(match bug {
        Bug::WeightInverted => |seed| assert_holds(seed, "more weight"),
        Bug::FirstHistoryAlwaysFits => |seed| assert_holds(seed, "splitting a tenant"),
        Bug::DiskAddsRoom => |seed| assert_holds(seed, "a disk"),
        Bug::CachesDividedTwice => |seed| assert_holds(seed, "another node"),
        Bug::MaxTokensFilters => |seed| assert_holds(seed, "max_tokens"),
        Bug::SmallRequestsQueue => |seed| assert_holds(seed, "a small request"),
        Bug::RefusedWithoutWait => |seed| assert_holds(seed, "is not refused"),
        _ => return None,
    })
}

/// Whether a bug costs only hits, so that it takes the worlds of [`crate::tiers::histories`] to show it.
const fn misses_hits(bug: Bug) -> bool {
    matches!(
        bug,
        Bug::HolderSendsWhatFits
            | Bug::FetchExcusesTooMuch
            | Bug::UnwrittenEvicted
            | Bug::DeletionEndsLoads
            | Bug::LoadEndsAtGap
            | Bug::PausedHistoryDropped
            | Bug::DrainEndsAtSilence
            | Bug::RestartNotAwaited
            | Bug::DiskHistoryDropped
    ) || explains_falsely(bug)
}

/// Whether a bug only makes a gateway state a false cause for a miss.
const fn explains_falsely(bug: Bug) -> bool {
    matches!(
        bug,
        Bug::MoveCalledEviction
            | Bug::DeletionCalledEviction
            | Bug::ShortLoadCalledEviction
            | Bug::LostNodePassedOver
            | Bug::LostHistoryCalledNew
    )
}

/// Whether a bug costs only the hits of models with windows or states, which the worlds of [`crate::tiers::places`] check.
const fn loses_states(bug: Bug) -> bool {
    matches!(bug, Bug::BreakpointIgnored | Bug::MarkedStateSuperseded)
}

/// A planted bug, and with it the kind of world that shows it.
#[derive(Clone, Copy)]
struct Mutant(Area, Bug);

/// The world that shows a bug of routine operations, and what it may break first.
const fn operation_world(bug: Bug) -> (operations::Scenario, &'static [&'static str]) {
    match bug {
        Bug::SwitchWithoutNodes => (operations::rollout_without_a_gpu, &["I26"]),
        Bug::SwitchAtLastNode => (operations::rollout, &["I26"]),
        Bug::WrongWeightsReady | Bug::HeldWithoutRollout => (operations::wrong_weights, &["I27"]),
        Bug::StandbyTakesOver => (operations::restart_beside_a_trial, &["I27"]),
        Bug::RolloutNotAwaited => (operations::rollout_without_a_spare, &["I26"]),
        Bug::UnconfirmedRefused => (operations::slow_quorum, &["I26"]),
        Bug::LagIgnored | Bug::HungLeaderStays => (operations::hung_disk, &["I28"]),
        Bug::HeartbeatsAwaitSync => (operations::slow_syncs, &["I28"]),
        Bug::HeartbeatsByTicks => (operations::starved_leader, &["I28"]),
        Bug::SilentLeaderKept => (operations::learner_without_a_quorum, &["I28"]),
        Bug::OvertakenRequestKept => (operations::stalls, &["held.rs", "I29"]),
        Bug::RolesCountedTogether | Bug::FastPoolNotHeld => (operations::pool_without_a_gpu, &["I26"]),
        Bug::StaleRemovalObeyed => (operations::adapter_and_replay, &["I33"]),
        Bug::ReadyWithoutAdapters => (operations::adapter_in_a_rollout, &["I33"]),
        Bug::UsageCountedTwice => (operations::usage_and_restarts, &["I34"]),
        _ => (operations::stalls, &["I29"]),
    }
}

impl Mutant {
    fn all() -> impl Iterator<Item = Self> {
        Bug::ALL.iter().map(|bug| Self(bug.area(), *bug))
    }

    /// The bugs whose names contain one of the comma-separated words.
    fn named(words: &str) -> Vec<Self> {
        Self::all().filter(|bug| words.split(',').any(|word| bug.describe().0.contains(word))).collect()
    }

    /// Its name, and what is done wrong.
    fn describe(self) -> (String, &'static str) {
        (format!("{:?}", self.1), self.1.what())
    }

    fn breaks(self) -> &'static [&'static str] {
        match self {
            Self(Area::Cluster, bug) => breaks(bug),
            Self(Area::Tier, Bug::LoadGateLeftOpen) => &["I1", "I2", "I5"],
            Self(Area::Tier, Bug::ServedFreedEarly) => &["I5"],
            Self(Area::Tier, Bug::DiskLossUnsaid | Bug::WithdrawalUnsaid) => &["I6"],
            Self(Area::Tier, Bug::EvictionMissesDisk | Bug::MissedEvictionIgnored) => &["I8"],
            Self(Area::Tier, Bug::RemovalOvertakesWrite) => &["I6", "I8"],
            // The store takes each result for that of its oldest write, so its counts of blocks go wrong.
            Self(Area::Tier, Bug::RenamedOutOfOrder) => &["I2", "I6", "I8", "writes.rs", "groups.rs"],
            Self(Area::Tier, Bug::ReadOvertakesWrite) => &["I6"],
            Self(Area::Tier, Bug::QuotaIgnored) => &["index.rs"],
            Self(Area::Tier, Bug::ListingTakenForSnapshot) => &["I13"],
            Self(Area::Tier, bug) if explains_falsely(bug) => &["I23"],
            Self(Area::Tier, bug) if misses_hits(bug) || loses_states(bug) => &["I22"],
            Self(Area::Tier, _) => &["I2"],
            Self(Area::Role, _) => &["I17"],
            Self(Area::Queue, Bug::SessionsThrash | Bug::SessionsUnshared | Bug::HeldForGood) => &["I15"],
            Self(Area::Queue, Bug::HeldBesideIdleNodes) => &["I24"],
            Self(Area::Queue, Bug::FullPoolRetried) => &["I25"],
            Self(Area::Queue, Bug::WaitCostsNothing) => &["I30", "I24, I30"],
            Self(Area::Queue, Bug::ReservationIgnored | Bug::ReservationsLocal) => &["I31"],
            Self(Area::Queue, Bug::ReservedTooEarly | Bug::WaitingTurnUnheard) => &["I31"],
            Self(Area::Queue, Bug::FlexLocal) => &["I32"],
            Self(Area::Queue, bug) if breaks_property(bug).is_some() => &["I35"],
            Self(Area::Queue, _) => &["I14"],
            Self(Area::Schedule, Bug::StoppedWithoutTarget) => &["I21"],
            Self(Area::Schedule, _) => &["I19"],
            Self(Area::Operation, bug) => operation_world(bug).1,
        }
    }

    /// The name of its kind of world, and the scenario if that is one of the judge's.
    fn world(self) -> (&'static str, Option<cases::Case>) {
        match self {
            _ if scripts::of(self).is_some() => (self.describe().1, None),
            Self(Area::Operation, bug) => (bug.what(), None),
            Self(Area::Cluster, _) | Self(Area::Role, _) => ("cluster", None),
            Self(Area::Tier, bug) if misses_hits(bug) => ("histories", None),
            Self(Area::Tier, Bug::ReadOvertakesWrite) => ("storage driver", None),
            Self(Area::Tier, bug) if loses_states(bug) => ("places", None),
            Self(Area::Tier, _) => ("tiers", None),
            Self(Area::Queue, Bug::LightWaits) => ("light tenant", Some(cases::light_tenant)),
            Self(Area::Queue, Bug::LongPromptStarves) => ("starvation", Some(cases::starvation)),
            Self(Area::Queue, Bug::SessionsThrash) => ("sessions", Some(cases::sessions)),
            Self(Area::Queue, Bug::SessionsUnshared | Bug::HeldForGood) => ("two tenants", Some(cases::sessions_of_two_tenants)),
            Self(Area::Queue, Bug::HeldBesideIdleNodes) => ("idle nodes", Some(cases::idle_nodes)),
            Self(Area::Queue, Bug::FullPoolRetried) => ("full decode pools", Some(crate::tiers::histories::full_pools::burst)),
            Self(Area::Queue, Bug::WaitCostsNothing) => ("a full node beside a free one", Some(mixed::full_beside_free)),
            Self(Area::Queue, Bug::ReservationIgnored | Bug::ReservationsLocal) => {
                ("a large prompt among small ones", Some(mixed::large_among_small))
            }
            Self(Area::Queue, Bug::ReservedTooEarly) => ("small prompts beside large ones", Some(mixed::small_beside_large)),
            Self(Area::Queue, Bug::WaitingTurnUnheard) => ("a turn that waits", Some(mixed::waiting_turn)),
            Self(Area::Queue, Bug::FlexLocal) => ("flex work at another gateway", Some(mixed::flex_elsewhere)),
            Self(Area::Queue, Bug::ChargesLocal) => ("tenants at different gateways", Some(mixed::tenants_apart)),
            Self(Area::Queue, Bug::StepsUnshared) => ("shared steps", Some(mixed::shared_steps)),
            Self(Area::Queue, bug) if let Some(check) = breaks_property(bug) => ("mixes", Some(check)),
            Self(Area::Queue, _) => ("weights", Some(cases::weights)),
            Self(Area::Schedule, Bug::NobodyYields) => ("yielding", Some(deadlines::yielding)),
            Self(Area::Schedule, Bug::RefusalForgotten) => ("long prompts", Some(deadlines::long_prompts)),
            Self(Area::Schedule, Bug::LateRefused) => ("serving late", Some(deadlines::serving_late)),
            Self(Area::Schedule, Bug::DecodeOverfilled) => ("a burst of sequences", Some(deadlines::burst)),
            Self(Area::Schedule, Bug::StoppedWithoutTarget) => {
                ("a drain into a full node", Some(crate::migration::run_full_target))
            }
            Self(Area::Schedule, _) => ("token deadlines", Some(deadlines::tokens)),
        }
    }

    /// Why a world goes wrong, with the bug or without; `None` when it does not.
    fn wrong(self, planted: bool, seed: u64, steps: u64) -> Option<String> {
        plant(planted.then_some(self.1));
        let outcome = catch_unwind(|| {
            if let Some(script) = scripts::of(self) {
                return script(seed);
            }
            match self {
                Self(Area::Cluster | Area::Role, _) => _ = run(Options { seed, steps, trace: false }),
                // The pool keeps blocks until they are written, so a node seldom reads a file that is being written.
                Self(Area::Tier, Bug::ReadOvertakesWrite) => _ = crate::storage_losses::concurrent_jobs(seed),
                Self(Area::Tier, bug) if misses_hits(bug) => _ = crate::tiers::histories::run(seed, false),
                Self(Area::Tier, bug) if loses_states(bug) => _ = crate::tiers::places::run(seed),
                Self(Area::Tier, _) => _ = crate::tiers::run(seed, steps),
                Self(Area::Queue | Area::Schedule, _) => _ = self.world().1.expect("a bug of a fleet has a scenario")(seed),
                Self(Area::Operation, bug) => _ = operation_world(bug).0(seed),
            }
        });
        outcome.err().map(|_| LAST.with(RefCell::take))
    }
}

/// Plants each bug (those of which the name has in it one of the words that commas divide `only` into), and prints what was found. True when there are some and all were found.
pub fn search(what: &Search, only: &str) -> bool {
    let mut clean = BTreeMap::new();
    check_each(only, |bug| find(bug, what, &mut clean))
}

/// Prints the finding of each bug that `only` names. True when there are some and all were found.
fn check_each(only: &str, mut check: impl FnMut(Mutant) -> Finding) -> bool {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|info| LAST.with(|last| *last.borrow_mut() = reason(info))));
    println!("{:<20} {:<75} {:<22} {:>9}  first seed", "bug", "what is done wrong", "found by", "of seeds");
    let chosen = Mutant::named(only);
    let missed = chosen.iter().filter(|bug| !report(**bug, &check(**bug))).count();
    panic::set_hook(hook);
    plant(None);
    println!("{} of {} bugs found", chosen.len() - missed, chosen.len());
    missed == 0 && !chosen.is_empty()
}

fn find(bug: Mutant, what: &Search, clean: &mut BTreeMap<(&'static str, u64), bool>) -> Finding {
    let mut finding = Finding::default();
    let is_long = matches!(bug, Mutant(Area::Tier, bug) if misses_hits(bug) || loses_states(bug));
    let seeds = if is_long { what.seeds.min(HISTORY_SEEDS) } else { what.seeds };
    let enough = |finding: &Finding| finding.seeds >= if finding.first.is_some() { seeds } else { what.seeds_max };
    let seeds_max = if matches!(bug, Mutant(Area::Queue, _) | Mutant(Area::Schedule, _) | Mutant(Area::Operation, _)) {
        QUEUE_SEEDS
    } else {
        u64::MAX
    };
    while !enough(&finding) && finding.seeds < seeds_max {
        let seed = what.seed + finding.seeds;
        finding.seeds += 1;
        let Some(reason) = bug.wrong(true, seed, what.steps) else { continue };
        let right = bug.breaks().iter().any(|wanted| reason.starts_with(wanted));
        let shown = *clean.entry((bug.world().0, seed)).or_insert_with(|| bug.wrong(false, seed, what.steps).is_none());
        if right && shown {
            finding.first.get_or_insert(seed);
            *finding.by.entry(reason.split([':', ' ']).next().unwrap_or_default().to_owned()).or_default() += 1;
        } else {
            let reason = if shown { reason } else { format!("without the bug too: {reason}") };
            let reason = reason.chars().filter(|c| !c.is_ascii_digit()).take(90).collect();
            *finding.otherwise.entry(reason).or_default() += 1;
        }
    }
    finding
}

/// The invariant's name and what it says, or the machine that stopped.
fn reason(info: &PanicHookInfo) -> String {
    let text = info.payload_as_str().unwrap_or_default();
    let text = text.split_once("` failed: ").map_or(text, |(_, said)| said);
    // A replica catches what stops its state and ends with the words.
    let caught = text.split_once("Invariant(\"").map(|(_, said)| said);
    let text = caught.unwrap_or(text);
    let named = text.starts_with('I') && text.as_bytes().get(1).is_some_and(u8::is_ascii_digit);
    let file = info.location().map_or("", |at| at.file()).rsplit('/').next().unwrap_or_default();
    let file = if caught.is_some() { "cluster.rs" } else { file };
    let text = text.replace('\n', " ");
    if named { text } else { format!("{file}: {text}") }
}

fn report(bug: Mutant, finding: &Finding) -> bool {
    let found: u64 = finding.by.values().sum();
    let by: Vec<_> = finding.by.iter().map(|(by, seeds)| format!("{by} ({seeds})")).collect();
    let first = finding.first.map_or("NOT FOUND".to_owned(), |seed| seed.to_string());
    let (name, what) = bug.describe();
    println!("{name:<20} {:<75} {:<22} {:>9}  {first}", what, by.join(", "), format!("{found}/{}", finding.seeds));
    for (reason, seeds) in &finding.otherwise {
        println!("{:20} went wrong otherwise in {seeds}: {reason}", "");
    }
    finding.first.is_some()
}
