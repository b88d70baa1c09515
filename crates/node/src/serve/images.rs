//! The threads that decode and encode images beside the engine. The scheduler decides whose turn it is.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Instant;

use anyhow::Context;
use millrace_scheduler::batch::IMAGE_JOBS_MAX;
use millrace_scheduler::node::NodeInput;
use millrace_types::engine::{ImageEncoder, ImageJob};
use millrace_types::message::FailKind;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::event::Event;
use super::priority;

/// Takes jobs, and sends each back as an event. The threads end when this is dropped.
pub(super) struct ImageWorkers(SyncSender<ImageJob>);

impl ImageWorkers {
    pub(super) fn start(encoder: &ImageEncoder, events: &mpsc::Sender<Event>) -> anyhow::Result<Self> {
        let (sender, jobs) = sync_channel(IMAGE_JOBS_MAX);
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..IMAGE_JOBS_MAX {
            let (jobs, encoder, events) = (jobs.clone(), encoder.clone(), events.clone());
            let work = move || {
                priority::lower(priority::ENGINE);
                let next = || jobs.lock().recv();
                while let Ok(mut job) = next() {
                    run(&encoder, &mut job);
                    if events.blocking_send(Event::Node(NodeInput::Encoded(job))).is_err() {
                        return;
                    }
                }
            };
            std::thread::Builder::new().name("images".into()).spawn(work).context("starting the threads for images")?;
        }
        Ok(Self(sender))
    }

    pub(super) fn submit(&self, job: ImageJob) -> anyhow::Result<()> {
        self.0.try_send(job).ok().context("the threads for images take no job")
    }
}

/// A panic fails the requests that need the image, not the thread.
fn run(encoder: &ImageEncoder, job: &mut ImageJob) {
    let began = Instant::now();
    if catch_unwind(AssertUnwindSafe(|| encoder(job))).is_err() {
        job.result = Some(Err((FailKind::Engine, "the vision encoder failed".into())));
    }
    if let Some(Ok(_)) = job.result {
        let (tiles, file_bytes) = (job.image.spans.len(), job.file.len());
        tracing::info!(tiles, file_bytes, ms = began.elapsed().as_millis() as u64, "image encoded");
    }
}
