//! The engine's thread: takes one step at a time, reports each finished layer and the result. It decides nothing but when an engine is
//! given up.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use millrace_core::device::Prefetch;
use millrace_core::engine::{Engine, EngineError, RowOptions, RowResult, Sampled, Step};
use millrace_core::message::Role;
use millrace_core::node::Input;
use parking_lot::{Condvar, Mutex};
use tokio::sync::mpsc;

use super::event::Event;
use super::priority;

/// Steps in a row that may give none of the tokens that they were asked for. A node that computes no more fails fast and so looks idle: it
/// would draw all requests.
const FRUITLESS_MAX: u32 = 32;

/// A step, and what goes with it.
type Work = (Step, Vec<RowOptions>, Vec<Prefetch>);

/// Hands steps to the engine; at most one is ever in flight.
pub(super) struct Compute {
    steps: SyncSender<Work>,
    limit: Arc<LayerLimit>,
}

/// The layers that a step may begin; `None` stops it.
struct LayerLimit {
    layers: Mutex<Option<u16>>,
    changed: Condvar,
}

/// What a stopped step unwinds with. `on_layer` has no other way to end a step.
struct Stopped;

impl LayerLimit {
    fn new() -> Self {
        Self { layers: Mutex::new(Some(u16::MAX)), changed: Condvar::new() }
    }

    /// Returns when the layer after `done` may begin.
    fn pass(&self, done: u16) {
        let mut layers = self.layers.lock();
        self.changed.wait_while(&mut layers, |layers| layers.is_some_and(|layers| layers < u16::MAX && done + 1 >= layers));
        if layers.is_none() {
            std::panic::resume_unwind(Box::new(Stopped));
        }
    }
}

impl Compute {
    /// Starts the thread. It ends when this handle is dropped.
    pub(super) fn start(engine: Box<dyn Engine>, events: mpsc::Sender<Event>, role: Role, by_layer: bool) -> std::io::Result<Self> {
        let ((steps, inbox), limit) = (sync_channel(1), Arc::new(LayerLimit::new()));
        let shared = limit.clone();
        std::thread::Builder::new().name("engine".into()).spawn(move || {
            priority::lower(role);
            run(engine, (&inbox, &shared), &events, by_layer);
        })?;
        Ok(Self { steps, limit })
    }

    /// Begins a step. False when the engine's thread is gone.
    pub(super) fn begin(&self, step: Step, options: Vec<RowOptions>, prefetches: Vec<Prefetch>) -> bool {
        self.steps.try_send((step, options, prefetches)).is_ok()
    }

    /// Steps wait before this layer from now on; `None` stops the one in flight.
    pub(super) fn limit_layers(&self, layers: Option<u16>) {
        *self.limit.layers.lock() = layers;
        self.limit.changed.notify_one();
    }
}

impl Drop for Compute {
    /// A step that waits for a layer would never end.
    fn drop(&mut self) {
        if *self.limit.layers.lock() != Some(u16::MAX) {
            self.limit_layers(None);
        }
    }
}

fn run(mut engine: Box<dyn Engine>, (inbox, limit): (&Receiver<Work>, &LayerLimit), events: &mpsc::Sender<Event>, by_layer: bool) {
    // One that is not told, because the queue is full or closed or on purpose, only delays its hand-over: `Computed` makes every layer ready.
    let waited = Cell::new(Duration::ZERO);
    let tell = |layer| {
        _ = by_layer && events.try_send(Event::Node(Input::Layer(layer))).is_ok();
        let since = Instant::now();
        limit.pass(layer);
        waited.set(waited.get() + since.elapsed());
    };
    let mut fruitless = 0;
    while let Ok((step, options, prefetches)) = inbox.recv() {
        engine.prefetch(prefetches);
        let started = Instant::now();
        let (result, results) = match guarded(engine.as_mut(), &step, &options, &tell) {
            Ok((sampled, results)) => (Ok(sampled), results),
            Err(error) => (Err(error), Vec::new()),
        };
        let elapsed_us = started.elapsed().saturating_sub(waited.take()).as_micros() as u64;
        match &result {
            Ok(drawn) if !drawn.is_empty() => fruitless = 0,
            Ok(_) if step.rows.iter().all(|row| row.sample.is_none()) => {}
            // A request whose own options allow no token says nothing about the engine.
            Ok(_) if results.iter().any(|row| row.error.is_some()) => {}
            Err(_) if limit.layers.lock().is_none() => {}
            _ => fruitless += 1,
        }
        if fruitless >= FRUITLESS_MAX || result.is_err() && engine.is_lost() {
            let error = result.err().unwrap_or_else(|| EngineError("no logits are numbers any more".into()));
            return drop(events.blocking_send(Event::EngineLost(error)));
        }
        if !results.is_empty() && events.blocking_send(Event::RowResults(results)).is_err() {
            return;
        }
        if engine.device_report().is_some_and(|report| events.blocking_send(Event::Device(report)).is_err()) {
            return;
        }
        if events.blocking_send(Event::Node(Input::Stepped { result, elapsed_us })).is_err() {
            return;
        }
    }
}

/// A panic inside the engine fails the step, not the node: its sequences end with an error and the next step starts afresh.
fn guarded(
    engine: &mut dyn Engine,
    step: &Step,
    options: &[RowOptions],
    tell: &dyn Fn(u16),
) -> Result<(Vec<Sampled>, Vec<RowResult>), EngineError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| engine.step_with(step, options, &mut |layer| tell(layer))))
        .unwrap_or_else(|cause| {
            Err(EngineError(if cause.is::<Stopped>() { "the step was stopped" } else { "the engine panicked in this step" }.into()))
        })
}

#[cfg(test)]
mod tests {
    use millrace_core::engine::Row;
    use millrace_core::ids::{AttemptId, RequestId};
    use millrace_core::sampling::Sampling;

    use super::*;

    /// Its logits are not numbers.
    struct Spoilt;

    impl Engine for Spoilt {
        fn step(&mut self, _: &Step, _: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
            Ok(Vec::new())
        }
    }

    fn step(asks: bool) -> Step {
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 1, eos: vec![], ignore_eos: false };
        let attempt = AttemptId { request: RequestId(1), attempt: 0 };
        Step { rows: vec![Row { attempt, tokens: vec![1], start: 0, table: vec![], sample: asks.then_some(sampling) }] }
    }

    /// Has four layers.
    struct Layered;

    impl Engine for Layered {
        fn step(&mut self, _: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
            (0..4).for_each(on_layer);
            Ok(Vec::new())
        }
    }

    #[test]
    fn a_step_waits_at_the_limit_and_a_stopped_one_computes_no_further_layer() {
        let (events_tx, mut events) = mpsc::channel(8);
        let compute = Compute::start(Box::new(Layered), events_tx, Role::Prefill, true).unwrap();
        let mut next = || match events.blocking_recv() {
            Some(Event::Node(Input::Layer(layer))) => layer.to_string(),
            Some(Event::Node(Input::Stepped { result, .. })) => result.map_or_else(|error| error.0, |_| "done".into()),
            _ => "another event".into(),
        };
        compute.limit_layers(Some(1));
        assert!(compute.begin(step(false), Vec::new(), Vec::new()));
        assert_eq!(next(), "0");
        compute.limit_layers(Some(3));
        assert_eq!([next(), next()], ["1", "2"]);
        compute.limit_layers(None);
        assert_eq!(next(), "the step was stopped");
        compute.limit_layers(Some(u16::MAX));
        assert!(compute.begin(step(false), Vec::new(), Vec::new()));
        assert_eq!([(); 5].map(|()| next()), ["0", "1", "2", "3", "done"]);
    }

    #[test]
    fn an_engine_that_draws_nothing_any_more_is_given_up() {
        let count = 2 * FRUITLESS_MAX as usize;
        let (steps, inbox) = sync_channel(count);
        // Every other step asks for nothing, and says nothing of the engine.
        (0..count).for_each(|no| steps.send((step(no % 2 == 1), Vec::new(), Vec::new())).unwrap());
        drop(steps);
        let (events_tx, mut events) = mpsc::channel(count);
        run(Box::new(Spoilt), (&inbox, &LayerLimit::new()), &events_tx, true);
        drop(events_tx);
        let told: Vec<Event> = std::iter::from_fn(|| events.blocking_recv()).collect();
        assert!(told.len() == count && matches!(told.last(), Some(Event::EngineLost(_))));
    }
}
