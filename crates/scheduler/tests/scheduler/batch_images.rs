//! The scheduler with images: what it fetches and encodes, where chunks end, and which blocks prompts share.

use std::sync::Arc;

use millrace_scheduler::batch::{Batch, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{ImageEmbeddings, ImageJob, SampledToken, StepOutput, StepRow};
use millrace_types::identity::{Chain, Fingerprint, TenantKey, block_names};
use millrace_types::ids::Time;
use millrace_types::message::{Assignment, FailKind, IMAGE_PIECE_BYTES_MAX, ImagePositions, PromptImage, PromptImages};

use crate::batch_common::{BLOCK, attempt, config, steady};

const FILE_BYTES: usize = IMAGE_PIECE_BYTES_MAX + 1;

/// Images of 3 by 7 tokens, each with its name and its start.
fn images(list: &[(u8, u32)], positions: ImagePositions) -> PromptImages {
    let image = |&(name, start): &(u8, u32)| {
        let mut image = PromptImage::default();
        (image.digest, image.file, image.file_bytes) = ([name; 32], [name; 32], FILE_BYTES as u32);
        (image.geometry.grid, image.spans) = ([3, 7], vec![start]);
        image
    };
    let mut images = PromptImages::default();
    (images.images, images.positions) = (list.iter().map(image).collect(), positions);
    images
}

/// A scheduler with a gateway and an engine, but whose image jobs wait until the test ends them.
struct World {
    batch: Batch,
    jobs: Vec<ImageJob>,
    rows: Vec<StepRow>,
    failed: Vec<(u128, FailKind)>,
    has_files: bool,
    /// What the encoder reports.
    free_bytes: u64,
}

impl World {
    fn new() -> Self {
        let mut batch = Batch::new(config(200));
        batch.encode_images();
        Self { batch, jobs: Vec::new(), rows: Vec::new(), failed: Vec::new(), has_files: true, free_bytes: u64::MAX }
    }

    fn add(&mut self, id: u128, tenant: u8, images: PromptImages) {
        let mut assignment = Assignment::new(steady(id, vec![5; 80], 2));
        (assignment.options.images, assignment.ticket.tenant_key) = (images, TenantKey([tenant; 32]));
        self.give(SchedulerInput::Add(assignment));
    }

    fn give(&mut self, input: SchedulerInput) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            self.batch.feed(Time(0), input);
            self.batch.feed(Time(0), SchedulerInput::Schedule);
            self.batch.check();
            while let Some(output) = self.batch.poll_output() {
                inputs.extend(self.answer(output));
            }
        }
    }

    fn answer(&mut self, output: SchedulerOutput) -> Option<SchedulerInput> {
        match output {
            SchedulerOutput::FetchImage(asked) => {
                let file = vec![asked.file[0]; FILE_BYTES];
                return Some(SchedulerInput::ImagePiece(asked, asked.piece_of(self.has_files.then_some(&file))));
            }
            SchedulerOutput::Step(step) => {
                let mut output = StepOutput::for_step(&step);
                for (row, output) in step.rows.iter().zip(&mut output.rows) {
                    output.token = row.sample.as_ref().map(|_| SampledToken::new(7, 0.0));
                }
                self.rows.extend(step.rows);
                return Some(SchedulerInput::Stepped(Ok(output)));
            }
            SchedulerOutput::Encode(job) => self.jobs.push(job),
            SchedulerOutput::Failed(failed) => self.failed.push((failed.attempt.request.0, failed.kind)),
            SchedulerOutput::Refused { attempt, kind, .. } => self.failed.push((attempt.request.0, kind)),
            _ => {}
        }
        None
    }

    /// Ends all jobs, and those that follow. Returns the names of their images.
    fn encode(&mut self) -> Vec<u8> {
        let mut names = Vec::new();
        while let Some(mut job) = self.jobs.pop() {
            assert!(job.file == vec![job.image.file[0]; FILE_BYTES]);
            let mut embeddings = ImageEmbeddings::new(1, 1, 4);
            embeddings.bytes = vec![job.image.file[0]; 4 * 21];
            job.result = (job.wanted.strong_count() > 0).then_some(Ok(embeddings));
            job.free_bytes = self.free_bytes;
            names.push(job.image.file[0]);
            self.give(SchedulerInput::Encoded(job));
        }
        names
    }
}

#[test]
fn blocks_depend_on_the_images_from_their_first_token_on() {
    let names = |list: &[(u8, u32)]| {
        let chain = Chain::new(TenantKey([1; 32]), &Fingerprint::default(), b"");
        block_names(&chain.with_images(&images(list, ImagePositions::Causal)), &[5; 62], BLOCK)
    };
    let shared = |a: &[(u8, u32)], b: &[(u8, u32)]| names(a).iter().zip(names(b)).filter(|(a, b)| **a == *b).count();
    assert_eq!(shared(&[], &[(1, 11)]), 2);
    assert_eq!(shared(&[(2, 11)], &[(1, 11)]), 2);
    assert_eq!(shared(&[(1, 10)], &[(1, 11)]), 2);
    assert_eq!(shared(&[(1, 11), (2, 61)], &[(1, 11), (3, 61)]), 15);
}

#[test]
fn a_prompt_waits_for_its_image_alone_and_no_image_is_encoded_twice() {
    let mut world = World::new();
    world.add(1, 1, images(&[(1, 10), (2, 32), (3, 54)], ImagePositions::Causal));
    assert_eq!(world.rows.iter().map(StepRow::end).max(), Some(8));
    world.add(2, 1, PromptImages::default());
    assert!(world.batch.knows(attempt(1)) && !world.batch.knows(attempt(2)));
    assert_eq!(world.encode(), [1, 2, 3]);
    world.add(3, 1, images(&[(3, 1), (4, 30)], ImagePositions::Causal));
    assert_eq!(world.encode(), [4]);
    assert!(world.batch.is_idle() && world.failed.is_empty());
}

/// Two tenants have one digest for an image if one was created under the other's name.
#[test]
fn embeddings_belong_to_a_tenants_secret() {
    let mut world = World::new();
    for (id, tenant, encoded) in [(1, 1, &[1][..]), (2, 1, &[]), (3, 2, &[1])] {
        world.add(id, tenant, images(&[(1, id as u32)], ImagePositions::Causal));
        assert_eq!(world.encode(), encoded);
    }
    assert!(world.batch.is_idle() && world.failed.is_empty());
}

#[test]
fn embeddings_take_a_quarter_of_the_free_memory() {
    for (free_bytes, encoded_again) in [(4 << 20, &[][..]), (2 << 20, &[1])] {
        let mut world = World { free_bytes, ..World::new() };
        world.add(1, 1, images(&[(1, 10), (2, 32), (3, 54)], ImagePositions::Causal));
        assert_eq!(world.encode(), [1, 2, 3]);
        world.add(2, 1, images(&[(1, 1)], ImagePositions::Causal));
        assert_eq!(world.encode(), encoded_again);
    }
}

#[test]
fn a_tenants_large_files_are_fetched_one_at_a_time() {
    let mut world = World::new();
    for (id, tenant) in [(1, 1), (2, 1), (3, 2)] {
        let mut assignment = Assignment::new(steady(id, vec![5; 80], 2));
        assignment.options.images = images(&[(id as u8, 0), (9, 30)], ImagePositions::Causal);
        assignment.options.images.images.iter_mut().for_each(|image| image.file_bytes = 32 << 20);
        assignment.ticket.tenant_key = TenantKey([tenant; 32]);
        world.batch.feed(Time(0), SchedulerInput::Add(assignment));
    }
    world.batch.feed(Time(0), SchedulerInput::Schedule);
    let file = |output| if let SchedulerOutput::FetchImage(asked) = output { Some(asked.file[0]) } else { None };
    assert_eq!(std::iter::from_fn(|| world.batch.poll_output()).filter_map(file).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn no_chunk_ends_inside_a_bidirectional_image() {
    let mut world = World::new();
    world.add(1, 1, images(&[(1, 10), (2, 32), (3, 54)], ImagePositions::Bidirectional));
    world.encode();
    assert_eq!(world.rows.iter().map(StepRow::end).collect::<Vec<_>>(), [8, 10, 31, 32, 53, 54, 75, 80, 81]);
}

#[test]
fn rotary_positions_follow_rows_and_columns_and_stay_shifted_in_decode() {
    let mut world = World::new();
    world.add(1, 1, images(&[(1, 10)], ImagePositions::MultiAxis([1, 1])));
    world.encode();
    let at = |position: u32| {
        let row = world.rows.iter().find(|row| row.end() > position).unwrap();
        let images = row.images.as_ref().unwrap().cut_to(&(position..position + 1));
        [0, 1, 2, 4].map(|pair| images.rope_position(position, pair))
    };
    assert_eq!([9, 10, 30, 31, 80].map(at), [[9; 4], [10; 4], [10, 12, 16, 10], [17; 4], [66; 4]]);
}

#[test]
fn a_tenant_has_one_job_at_a_time_and_a_cancelled_one_is_not_wanted() {
    let mut world = World::new();
    [(1, 1), (2, 1), (3, 2)]
        .into_iter()
        .for_each(|(id, tenant)| world.add(id.into(), tenant, images(&[(id, 1)], Default::default())));
    assert_eq!(world.jobs.iter().map(|job| job.image.file[0]).collect::<Vec<_>>(), [1, 3]);
    world.give(SchedulerInput::Cancel(attempt(1)));
    assert_eq!(world.jobs.iter().map(|job| job.wanted.upgrade()).collect::<Vec<_>>(), [None, Some(Arc::new(()))]);
    assert_eq!(world.encode(), [3, 1, 2]);
    assert!(world.batch.is_idle() && world.failed.is_empty());
}

#[test]
fn an_image_whose_job_was_cancelled_is_fetched_again_beside_later_ones() {
    let mut world = World::new();
    world.add(1, 1, images(&[(1, 1)], Default::default()));
    world.give(SchedulerInput::Cancel(attempt(1)));
    (2..6u8).for_each(|id| world.add(id.into(), 1, images(&[(1, 1), (id, 30)], Default::default())));
    assert_eq!(world.encode()[..2], [1, 1]);
    assert!(world.batch.is_idle() && world.failed.is_empty());
}

#[test]
fn a_bad_image_or_a_lost_file_fails_only_its_request() {
    let mut world = World::new();
    world.add(1, 1, images(&[(1, 1)], Default::default()));
    world.add(2, 1, images(&[(2, 1)], Default::default()));
    let mut job = world.jobs.remove(0);
    job.result = Some(Err((FailKind::BadTicket, "damaged".into())));
    world.give(SchedulerInput::Encoded(job));
    world.has_files = false;
    world.add(3, 1, images(&[(3, 1)], Default::default()));
    world.add(4, 1, images(&[(4, 59)], Default::default()));
    assert_eq!(world.encode(), [2]);
    assert_eq!(world.failed, [(1, FailKind::BadTicket), (3, FailKind::PeerLost), (4, FailKind::BadTicket)]);
    assert!(world.batch.is_idle());
}

#[test]
fn prompts_that_wait_for_an_image_take_no_row() {
    let mut world = World::new();
    (1..=8).for_each(|id| world.add(id, id as u8, images(&[(id as u8, 10)], ImagePositions::default())));
    world.add(9, 9, PromptImages::default());
    assert_eq!((world.batch.stats().running, world.batch.knows(attempt(9))), (8, false));
    assert_eq!(world.rows.iter().filter(|row| row.attempt == attempt(9) && row.sample.is_some()).count(), 2);
}
