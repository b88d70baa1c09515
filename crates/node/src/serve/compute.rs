//! The engine's thread: takes steps, and reports each finished layer and the results in order.

mod ahead;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use millrace_scheduler::node::NodeInput;
use millrace_types::engine::{Engine, EngineError, EngineInfo, FailureHandler, LateMasks, OnLayer, StepInput, StepOutput};
use millrace_types::message::GpuDetails;
use parking_lot::{Condvar, Mutex};
use tokio::sync::mpsc;

use super::cpu_wait::CpuWait;
use super::event::Event;
use super::priority;

/// Hands steps to the engine.
pub(super) struct Compute {
    orders: SyncSender<Order>,
    limit: Arc<LayerLimit>,
    /// Whether the engine is given a step while it has another.
    is_pipelined: bool,
    /// Submitted steps whose [`Order::Collect`] is still to be sent, and whether one is unanswered.
    uncollected: usize,
    is_collecting: bool,
    /// The newest step cannot end before it has its masks, so the engine must not wait for it yet.
    awaits_masks: bool,
    /// Of the engine's thread, once that has begun.
    cpu_wait: Arc<Mutex<Option<CpuWait>>>,
}

/// Whether the engine is given a step while it has another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overlap {
    None,
    /// One step ahead of the one that computes.
    Async,
    /// One step for each stage.
    Pipeline {
        depth: usize,
    },
}

impl Overlap {
    pub(super) const fn of(engine: &EngineInfo) -> Self {
        match engine.pipeline_depth {
            1 if engine.schedules_async => Self::Async,
            1 => Self::None,
            depth => Self::Pipeline { depth },
        }
    }
}

/// A call of the engine.
enum Order {
    Execute(StepInput),
    Submit(StepInput),
    Masks(LateMasks),
    Collect,
    JoinRound,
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
    pub(super) fn start(
        mut engine: Box<dyn Engine>,
        overlap: Overlap,
        events: mpsc::Sender<Event>,
        by_layer: bool,
    ) -> std::io::Result<Self> {
        let depth = match overlap {
            Overlap::None => 1,
            Overlap::Async => 2,
            Overlap::Pipeline { depth } => depth,
        };
        let ((orders, inbox), limit) = (sync_channel(depth + 3), Arc::new(LayerLimit::new()));
        engine.set_failure_handler(failure_handler(events.clone()));
        let reporter = Reporter { events, limit: limit.clone(), by_layer };
        let cpu_wait = Arc::new(Mutex::new(None));
        let own_wait = cpu_wait.clone();
        std::thread::Builder::new().name("engine".into()).spawn(move || {
            *own_wait.lock() = CpuWait::of_this_thread();
            priority::lower(priority::ENGINE);
            run(engine, overlap, &inbox, &reporter);
        })?;
        Ok(Self { orders, limit, is_pipelined: depth > 1, uncollected: 0, is_collecting: false, awaits_masks: false, cpu_wait })
    }

    /// Begins a step. False when the engine's thread is gone.
    pub(super) fn begin(&mut self, step: StepInput) -> bool {
        self.uncollected += usize::from(self.is_pipelined);
        self.awaits_masks = step.awaits_masks();
        self.orders.try_send(if self.is_pipelined { Order::Submit(step) } else { Order::Execute(step) }).is_ok()
    }

    /// See [`Engine::give_masks`]. A thread that is gone has said why in an event.
    pub(super) fn give_masks(&mut self, masks: LateMasks) {
        self.awaits_masks = false;
        _ = self.orders.try_send(Order::Masks(masks));
    }

    /// Has a pipeline wait for its oldest step. Call it after each turn of the node: an engine that waited earlier could not take the
    /// step that follows from its last result, and its first stage would idle. A thread that is gone has said why in an event.
    pub(super) fn collect(&mut self) {
        if self.uncollected > usize::from(self.awaits_masks) && !self.is_collecting {
            (self.uncollected, self.is_collecting) = (self.uncollected - 1, true);
            _ = self.orders.try_send(Order::Collect);
        }
    }

    /// See [`Engine::join_round`]. A thread that is gone has said why in an event.
    pub(super) fn join_round(&self) {
        _ = self.orders.try_send(Order::JoinRound);
    }

    /// The node has been told a step's result.
    pub(super) const fn stepped(&mut self) {
        self.is_collecting = false;
    }

    /// How long the engine's thread has waited for a core since the last call.
    pub(super) fn take_cpu_wait(&self) -> Duration {
        self.cpu_wait.lock().as_mut().and_then(CpuWait::take).unwrap_or_default()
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

/// The state of the engine's thread.
struct Worker<'a> {
    engine: Box<dyn Engine>,
    reporter: &'a Reporter,
    /// The steps in the pipeline, oldest first: when each began, and whether the engine took it.
    submitted: VecDeque<(Instant, Result<(), EngineError>)>,
    /// As the drive loop last heard from this thread.
    gpu: Option<GpuDetails>,
    /// Set with async scheduling.
    queue: Option<ahead::Queue>,
}

fn run(engine: Box<dyn Engine>, overlap: Overlap, inbox: &Receiver<Order>, reporter: &Reporter) {
    let queue = (overlap == Overlap::Async).then(ahead::Queue::default);
    let mut worker = Worker { engine, queue, reporter, submitted: VecDeque::new(), gpu: None };
    if let Err(error) = inbox.iter().try_for_each(|order| worker.carry_out(order)) {
        drop(reporter.events.blocking_send(Event::EngineLost(error)));
    }
}

impl Worker<'_> {
    /// An error is fatal.
    fn carry_out(&mut self, order: Order) -> Result<(), EngineError> {
        if let Some(mut queue) = self.queue.take() {
            let result = queue.carry_out(self, order);
            self.queue = Some(queue);
            return result;
        }
        match order {
            Order::Execute(step) => self.finish(Instant::now(), |engine, on_layer| engine.execute(step, on_layer)),
            Order::Submit(step) => {
                let (begun, taken) = (Instant::now(), guarded(|| self.engine.submit(step)));
                if taken.is_err() && self.engine.is_lost() {
                    return taken;
                }
                self.submitted.push_back((begun, taken));
                Ok(())
            }
            Order::Masks(_) => unreachable!("only a step ahead awaits masks"),
            Order::JoinRound => self.join_round(),
            Order::Collect => {
                let (begun, taken) = self.submitted.pop_front().expect("each collect follows its submit");
                self.finish(begun, |engine, on_layer| taken.and_then(|()| engine.collect(on_layer)))
            }
        }
    }

    fn join_round(&mut self) -> Result<(), EngineError> {
        guarded(|| self.engine.join_round())?;
        self.reporter
            .events
            .blocking_send(Event::Node(NodeInput::RoundEnded))
            .map_err(|_| EngineError("the node has stopped".into()))
    }

    /// Runs a step to its end, and reports its result unless that is fatal.
    fn finish(
        &mut self,
        begun: Instant,
        compute: impl FnOnce(&mut dyn Engine, &mut OnLayer) -> Result<StepOutput, EngineError>,
    ) -> Result<(), EngineError> {
        let mut waited = Duration::ZERO;
        let mut on_layer = |layer| {
            let since = Instant::now();
            let flow = self.reporter.layer_done(layer);
            waited += since.elapsed();
            flow
        };
        let result = guarded(|| compute(self.engine.as_mut(), &mut on_layer));
        let elapsed_us = begun.elapsed().saturating_sub(waited).as_micros() as u64;
        if result.is_err() && self.engine.is_lost() {
            return result.map(drop);
        }
        self.report_gpu();
        let stepped = Event::Node(NodeInput::Stepped { result, elapsed_us });
        self.reporter.events.blocking_send(stepped).map_err(|_| EngineError("the node has stopped".into()))
    }

    /// A fast path may fail in any step.
    fn report_gpu(&mut self) {
        let gpu = self.engine.gpu();
        if gpu != self.gpu {
            self.gpu.clone_from(&gpu);
            drop(self.reporter.events.blocking_send(Event::Gpu(gpu)));
        }
    }
}

/// A panic inside the engine fails the step, not the node: its sequences end with an error and the next step starts afresh.
fn guarded<T>(call: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call))
        .unwrap_or_else(|_| Err(EngineError("the engine panicked in this step".into())))
}

/// Only the first failure is reported, from a thread of its own, because the queue of events may be full.
fn failure_handler(events: mpsc::Sender<Event>) -> FailureHandler {
    let events = Mutex::new(Some(events));
    Arc::new(move |error| {
        if let Some(events) = events.lock().take() {
            std::thread::spawn(move || drop(events.blocking_send(Event::EngineLost(error))));
        }
    })
}

#[cfg(test)]
mod tests {
    use millrace_types::engine::StepRow;
    use millrace_types::ids::{AttemptId, RequestId};
    use millrace_types::sampling::Sampling;

    use super::*;

    fn step(asks: bool) -> StepInput {
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 1, eos: vec![], ignore_eos: false };
        let attempt = AttemptId { request: RequestId(1), attempt: 0 };
        StepInput::new(vec![StepRow { sample: asks.then_some(sampling), ..StepRow::new(attempt, vec![1], 0, Vec::new()) }])
    }

    /// Has four layers.
    struct Layered;

    impl Engine for Layered {
        fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
            match (0..4).try_for_each(on_layer) {
                ControlFlow::Continue(()) => Ok(StepOutput::for_step(&step)),
                ControlFlow::Break(()) => Err(EngineError::cancelled()),
            }
        }
    }

    #[test]
    fn a_step_waits_at_the_limit_and_a_stopped_one_reports_no_further_layer() {
        let (events_tx, mut events) = mpsc::channel(8);
        let mut compute = Compute::start(Box::new(Layered), Overlap::None, events_tx, true).unwrap();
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

    /// Takes two steps at once and logs its calls. It refuses a step that samples.
    #[derive(Default)]
    struct Staged {
        calls: Arc<Mutex<Vec<&'static str>>>,
        handler: Arc<Mutex<Option<FailureHandler>>>,
        is_lost: bool,
    }

    impl Engine for Staged {
        fn execute(&mut self, _: StepInput, _: &mut OnLayer) -> Result<StepOutput, EngineError> {
            unreachable!("a pipeline submits and collects")
        }

        fn submit(&mut self, step: StepInput) -> Result<(), EngineError> {
            self.calls.lock().push("submit");
            if step.rows[0].sample.is_some() { Err(EngineError("refused".into())) } else { Ok(()) }
        }

        fn collect(&mut self, _: &mut OnLayer) -> Result<StepOutput, EngineError> {
            self.calls.lock().push("collect");
            Ok(StepOutput::default())
        }

        fn is_lost(&self) -> bool {
            self.is_lost
        }

        fn set_failure_handler(&mut self, handler: FailureHandler) {
            *self.handler.lock() = Some(handler);
        }
    }

    #[test]
    fn a_pipeline_is_refilled_before_it_is_waited_for_and_its_results_keep_their_order() {
        let ((events_tx, mut events), engine) = (mpsc::channel(8), Staged::default());
        let calls = engine.calls.clone();
        let mut compute = Compute::start(Box::new(engine), Overlap::Pipeline { depth: 2 }, events_tx, true).unwrap();
        let results = [&[false, false][..], &[true], &[], &[]].map(|steps| {
            steps.iter().for_each(|refused| assert!(compute.begin(step(*refused))));
            (0..2).for_each(|_| compute.collect());
            let stepped = compute.is_collecting.then(|| events.blocking_recv()).flatten();
            compute.stepped();
            stepped.map(|event| matches!(event, Event::Node(NodeInput::Stepped { result: Ok(_), .. })))
        });
        assert_eq!(results, [Some(true), Some(true), Some(false), None]);
        assert_eq!(*calls.lock(), ["submit", "submit", "collect", "submit", "collect"]);
    }

    #[test]
    fn a_fatal_failure_ends_the_node_from_a_step_or_from_any_thread() {
        let ((events_tx, mut events), engine) = (mpsc::channel(8), Staged { is_lost: true, ..Staged::default() });
        let handler = engine.handler.clone();
        let mut compute = Compute::start(Box::new(engine), Overlap::Pipeline { depth: 2 }, events_tx, true).unwrap();
        let mut lost =
            || if let Some(Event::EngineLost(error)) = events.blocking_recv() { error.0 } else { "another event".into() };
        handler.lock().as_ref().unwrap()(EngineError("rank 1 has died".into()));
        assert_eq!(lost(), "rank 1 has died");
        assert!(compute.begin(step(true)));
        assert_eq!(lost(), "refused");
    }
}
