//! The scheduler's cache of LoRA adapters.

use millrace_scheduler::batch::{Batch, SchedulerInput, SchedulerOutput};
use millrace_types::engine::AdapterJob;
use millrace_types::identity::TenantKey;
use millrace_types::ids::Time;
use millrace_types::message::{Adapter, AdapterDigest, Assignment, FailKind};

use crate::batch_common::{Dice, config, steady};
use crate::batch_io::execute;

fn adapter(number: u8) -> Adapter {
    Adapter::new(format!("adapter-{number}"), "path".into(), AdapterDigest([number; 32]))
}

/// A scheduler whose loads end only when the test says so.
struct Rig {
    batch: Batch,
    loading: Vec<AdapterJob>,
    loaded: Vec<AdapterDigest>,
    finished: Vec<u128>,
    failed: Vec<(u128, FailKind)>,
}

impl Rig {
    fn new(slots: u32, capacity: usize) -> Self {
        let mut batch = Batch::new(config(slots));
        batch.enable_adapters(capacity);
        Self { batch, loading: Vec::new(), loaded: Vec::new(), finished: Vec::new(), failed: Vec::new() }
    }

    /// Computes a step at once if one follows, and returns its requests.
    fn feed(&mut self, input: SchedulerInput) -> Vec<u128> {
        self.batch.feed(Time(0), input);
        self.batch.check();
        let mut step = None;
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Adapter(job) => {
                    self.loaded.retain(|digest| Some(*digest) != job.evict);
                    self.loading.push(job);
                }
                SchedulerOutput::Step(planned) => step = Some(planned),
                SchedulerOutput::Token(scored) => self.finished.extend(scored.token.finish.map(|_| scored.token.attempt.request.0)),
                SchedulerOutput::Failed(failed) => self.failed.push((failed.attempt.request.0, failed.kind)),
                _ => {}
            }
        }
        let Some(step) = step else { return Vec::new() };
        let mut wanted = step.rows.iter().filter_map(|row| row.options.as_ref()?.options.adapter.as_ref());
        assert!(wanted.all(|adapter| self.loaded.contains(&adapter.digest)), "a row's adapter is not in memory");
        self.feed(SchedulerInput::Stepped(Ok(execute(&step))));
        step.rows.iter().map(|row| row.attempt.request.0).collect()
    }

    fn add(&mut self, request: u128, number: Option<u8>, tokens: u32) {
        self.add_with(request, number, tokens, |_| {});
    }

    fn add_with(&mut self, request: u128, number: Option<u8>, tokens: u32, change: impl FnOnce(&mut Assignment)) {
        let mut assignment = Assignment::new(steady(request, vec![request as u32; 3], tokens));
        assignment.options.adapter = number.map(adapter);
        change(&mut assignment);
        self.feed(SchedulerInput::Add(assignment));
    }

    fn end_load(&mut self, result: Result<(), String>) {
        if let Some(job) = self.loading.pop() {
            self.loaded.extend(result.is_ok().then_some(job.load.digest));
            self.feed(SchedulerInput::AdapterLoaded(job.load.digest, result));
        }
    }
}

#[test]
fn others_compute_while_an_adapter_loads_and_a_failed_load_fails_only_its_requests() {
    let mut rig = Rig::new(64, 2);
    [(1, Some(1)), (2, None), (3, Some(1)), (4, Some(2))].into_iter().for_each(|(request, number)| rig.add(request, number, 9));
    assert_eq!((rig.feed(SchedulerInput::Schedule), rig.loading.len()), (vec![2], 2));
    rig.end_load(Ok(()));
    assert_eq!(rig.feed(SchedulerInput::Schedule), [2, 4]);
    let load = rig.batch.adapter_load();
    assert_eq!((load.running, load.waiting), (vec!["adapter-2".to_owned()], vec!["adapter-1".to_owned()]));
    rig.end_load(Err("gone".into()));
    assert_eq!(rig.failed, [(1, FailKind::Engine), (3, FailKind::Engine)]);
    assert_eq!(rig.batch.cached_adapters().collect::<Vec<_>>(), [adapter(2).digest]);
}

#[test]
fn a_stream_of_requests_for_one_adapter_does_not_starve_another() {
    let mut rig = Rig::new(64, 1);
    rig.add(1, Some(1), 4);
    rig.end_load(Ok(()));
    rig.add(2, Some(2), 1);
    for request in 3..9 {
        rig.add(request, Some(1), 4);
        rig.feed(SchedulerInput::Schedule);
        rig.end_load(Ok(()));
    }
    assert_eq!(rig.finished[..2], [1, 2]);
}

/// Long requests 1 to 4 use the adapters 1 to 4, which fill the cache.
fn full_cache() -> Rig {
    let mut rig = Rig::new(400, 4);
    for number in 1..=4 {
        rig.add(number.into(), Some(number), 200);
        rig.end_load(Ok(()));
    }
    assert_eq!(rig.feed(SchedulerInput::Schedule), [1, 2, 3, 4]);
    rig
}

/// How many of the loaded adapters and the base model answer a new request at once.
fn answering(rig: &mut Rig) -> usize {
    let answers = |(request, number): &(u128, Option<u8>)| {
        rig.add(*request, *number, 1);
        rig.feed(SchedulerInput::Schedule).contains(request)
    };
    (1000..).zip([None, Some(1), Some(2), Some(3), Some(4)]).filter(answers).count()
}

#[test]
fn requests_for_one_missing_adapter_drain_one_other_and_hold_no_row_block_or_place_in_the_queue() {
    let mut rig = full_cache();
    let before = rig.batch.load();
    (10..110).for_each(|request| rig.add(request, Some(9), 5));
    assert_eq!(rig.batch.load(), before);
    assert_eq!(rig.batch.stats().waiting, 100);
    rig.add(200, None, 1);
    assert!(rig.feed(SchedulerInput::Schedule).contains(&200));
    let mut rig = full_cache();
    (10..66).for_each(|request| rig.add(request, Some(9), 5));
    assert_eq!(answering(&mut rig), 4);
}

#[test]
fn one_tenant_drains_at_most_half_of_the_cache() {
    let mut rig = full_cache();
    (10..30).for_each(|number| rig.add(number.into(), Some(number), 5));
    assert_eq!(answering(&mut rig), 3);
}

#[test]
fn a_light_or_granted_request_preempts_for_a_place_and_its_victim_still_ends() {
    let changes: [fn(&mut Assignment); 2] = [|urgent| urgent.light = true, |urgent| urgent.granted_priority = -1];
    for change in changes {
        let mut rig = full_cache();
        rig.add_with(9, Some(9), 2, |urgent| {
            urgent.ticket.tenant_key = TenantKey([9; 32]);
            change(urgent);
        });
        assert_eq!(rig.feed(SchedulerInput::Schedule).len(), 3);
        for _ in 0..2 {
            rig.end_load(Ok(()));
            rig.feed(SchedulerInput::Schedule);
        }
        assert_eq!((&rig.finished[..], rig.batch.stats().preemptions), (&[9][..], 1));
        for _ in 0..400 {
            rig.end_load(Ok(()));
            rig.feed(SchedulerInput::Schedule);
        }
        assert_eq!(rig.finished.len(), 5);
    }
}

#[test]
fn every_request_ends_with_few_blocks_and_fewer_places_than_adapters() {
    for seed in 0..40 {
        let (mut dice, mut rig, mut added) = (Dice(seed), Rig::new(12, 2), 0);
        for _ in 0..5000 {
            match dice.roll(4) {
                0 if added < 30 => {
                    added += 1;
                    let (number, tokens) = (Some(dice.roll(6) as u8).filter(|number| *number > 0), 1 + dice.roll(20) as u32);
                    rig.add_with(added, number, tokens, |assignment| assignment.light = seed % 2 == 1 && dice.one_in(4));
                }
                1 => rig.end_load(Ok(())),
                _ if rig.finished.len() < 30 => drop(rig.feed(SchedulerInput::Schedule)),
                _ => break,
            }
            assert!(rig.loaded.len() + rig.loading.len() <= 2, "seed {seed}");
        }
        assert_eq!(rig.finished.len(), 30, "seed {seed}");
    }
}

#[test]
fn the_salt_depends_on_the_digest_and_the_clients_salt_and_is_no_text() {
    let salts = [adapter(1).salt(b""), adapter(2).salt(b""), adapter(1).salt(b"x")];
    assert!(salts[0] != salts[1] && salts[0] != salts[2] && salts.iter().all(|salt| str::from_utf8(salt).is_err()));
}
