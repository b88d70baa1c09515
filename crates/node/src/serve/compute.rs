//! The engine's thread: takes one step at a time, reports each finished layer and the result. It decides nothing but when an engine is
//! given up.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use millrace_core::engine::{Engine, EngineError, OnLayer, StepInput, StepOutput};
use millrace_core::message::Role;
use millrace_core::node::NodeInput;
use parking_lot::{Condvar, Mutex};
use tokio::sync::mpsc;

use super::event::Event;
use super::priority;

/// Steps in a row that may give none of the tokens that they were asked for. A node that computes no more fails fast and so looks idle: it
/// would draw all requests.
const FRUITLESS_MAX: u32 = 32;

/// Hands steps to the engine; at most one is ever in flight.
pub(super) struct Compute {
    steps: SyncSender<StepInput>,
    limit: Arc<LayerLimit>,
}

/// The layers that a step may begin; `None` stops it.
struct LayerLimit {
    layers: Mutex<Option<u16>>,
    changed: Condvar,
}

impl LayerLimit {
    fn new() -> Self {
        Self { layers: Mutex::new(Some(u16::MAX)), changed: Condvar::new() }
    }

    /// Returns when the layer after `done` may begin, or the step is stopped.
    fn pass(&self, done: u16) -> ControlFlow<()> {
        let mut layers = self.layers.lock();
        self.changed.wait_while(&mut layers, |layers| layers.is_some_and(|layers| layers < u16::MAX && done + 1 >= layers));
        if layers.is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

/// The engine thread's side of the drive loop.
struct Reporter {
    events: mpsc::Sender<Event>,
    limit: Arc<LayerLimit>,
    by_layer: bool,
}

impl Reporter {
    /// A layer that is not reported, because the queue is full or on purpose, only delays its KV transfer: the first token makes
    /// every layer ready.
    fn layer_done(&self, layer: u16) -> ControlFlow<()> {
        _ = self.by_layer && self.events.try_send(Event::Node(NodeInput::Layer(layer))).is_ok();
        self.limit.pass(layer)
    }
}

impl Compute {
    /// Starts the thread. It ends when this handle is dropped.
    pub(super) fn start(engine: Box<dyn Engine>, events: mpsc::Sender<Event>, role: Role, by_layer: bool) -> std::io::Result<Self> {
        let ((steps, inbox), limit) = (sync_channel(1), Arc::new(LayerLimit::new()));
        let reporter = Reporter { events, limit: limit.clone(), by_layer };
        std::thread::Builder::new().name("engine".into()).spawn(move || {
            priority::lower(role);
            run(engine, &inbox, &reporter);
        })?;
        Ok(Self { steps, limit })
    }

    /// Begins a step. False when the engine's thread is gone.
    pub(super) fn begin(&self, step: StepInput) -> bool {
        self.steps.try_send(step).is_ok()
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

fn run(mut engine: Box<dyn Engine>, inbox: &Receiver<StepInput>, reporter: &Reporter) {
    let mut fruitless = 0;
    while let Ok(step) = inbox.recv() {
        let samples = step.rows.iter().any(|row| row.sample.is_some());
        let (started, mut waited, mut cancelled) = (Instant::now(), Duration::ZERO, false);
        let result = guarded(engine.as_mut(), step, &mut |layer| {
            let since = Instant::now();
            let flow = reporter.layer_done(layer);
            (waited, cancelled) = (waited + since.elapsed(), cancelled || flow.is_break());
            flow
        });
        let elapsed_us = started.elapsed().saturating_sub(waited).as_micros() as u64;
        match &result {
            Ok(output) if output.rows.iter().any(|row| row.token.is_some()) => fruitless = 0,
            // A request whose own options allow no token says nothing about the engine.
            Ok(output) if !samples || output.rows.iter().any(|row| row.error.is_some()) => {}
            Err(_) if cancelled => {}
            _ => fruitless += 1,
        }
        if fruitless >= FRUITLESS_MAX || result.is_err() && engine.is_lost() {
            let error = result.err().unwrap_or_else(|| EngineError("no logits are numbers any more".into()));
            return drop(reporter.events.blocking_send(Event::EngineLost(error)));
        }
        if reporter.events.blocking_send(Event::Node(NodeInput::Stepped { result, elapsed_us })).is_err() {
            return;
        }
    }
}

/// A panic inside the engine fails the step, not the node: its sequences end with an error and the next step starts afresh.
fn guarded(engine: &mut dyn Engine, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| engine.execute(step, on_layer)))
        .unwrap_or_else(|_| Err(EngineError("the engine panicked in this step".into())))
}

#[cfg(test)]
mod tests {
    use millrace_core::engine::{Row, Sampled, Step};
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

    fn step(asks: bool) -> StepInput {
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 1, eos: vec![], ignore_eos: false };
        let attempt = AttemptId { request: RequestId(1), attempt: 0 };
        Step { rows: vec![Row { attempt, tokens: vec![1], start: 0, table: vec![], sample: asks.then_some(sampling) }] }.into()
    }

    /// Has four layers, and implements only the released `step`, which cannot be stopped.
    struct Layered;

    impl Engine for Layered {
        fn step(&mut self, _: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
            (0..4).for_each(on_layer);
            Ok(Vec::new())
        }
    }

    #[test]
    fn a_step_waits_at_the_limit_and_a_stopped_one_reports_no_further_layer() {
        let (events_tx, mut events) = mpsc::channel(8);
        let compute = Compute::start(Box::new(Layered), events_tx, Role::Prefill, true).unwrap();
        let mut next = || match events.blocking_recv() {
            Some(Event::Node(NodeInput::Layer(layer))) => layer.to_string(),
            Some(Event::Node(NodeInput::Stepped { result, .. })) => result.map_or_else(|error| error.0, |_| "done".into()),
            _ => "another event".into(),
        };
        compute.limit_layers(Some(1));
        assert!(compute.begin(step(false)));
        assert_eq!(next(), "0");
        compute.limit_layers(Some(3));
        assert_eq!([next(), next()], ["1", "2"]);
        compute.limit_layers(None);
        assert_eq!(next(), "the step was cancelled");
        compute.limit_layers(Some(u16::MAX));
        assert!(compute.begin(step(false)));
        assert_eq!([(); 5].map(|()| next()), ["0", "1", "2", "3", "done"]);
    }

    #[test]
    fn an_engine_that_draws_nothing_any_more_is_given_up() {
        let count = 2 * FRUITLESS_MAX as usize;
        let (steps, inbox) = sync_channel(count);
        // Every other step asks for nothing, and says nothing of the engine.
        (0..count).for_each(|no| steps.send(step(no % 2 == 1)).unwrap());
        drop(steps);
        let (events_tx, mut events) = mpsc::channel(count);
        run(Box::new(Spoilt), &inbox, &Reporter { events: events_tx, limit: Arc::new(LayerLimit::new()), by_layer: true });
        let told: Vec<Event> = std::iter::from_fn(|| events.blocking_recv()).collect();
        assert!(told.len() == count && matches!(told.last(), Some(Event::EngineLost(_))));
    }
}
