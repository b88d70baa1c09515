//! Recurrent states that stay on the ranks' devices, against a node that writes them through.

use millrace_checkpoint::Checkpoint;
use millrace_types::sampling::mix;

use super::*;
use crate::backend::recurrent::testing::drafts_leave_no_trace;

const DEVICE_BLOCKS: usize = 4;
const SEQUENCES: usize = 6;
const LAYOUTS: [&str; 2] = ["--tensor-parallel-size 2", "--pipeline-parallel-size 2"];

/// Two nodes that are given the same steps. The first may defer states. Sequence `i` has the host's blocks `2 i` and `2 i + 1`.
struct Pair {
    nodes: [Opened; 2],
    computed: [usize; SEQUENCES],
    block: usize,
    state_pages: Vec<usize>,
}

impl Pair {
    fn new(layout: &str) -> Self {
        let flags = format!("{layout} --libtorch-decoder --kv-host-size 8MiB");
        let nodes = [(); 2].map(|()| start_with(HYBRID, 2, &flags, Some(DEVICE_BLOCKS)).0);
        let (spec, layout) = (Checkpoint::open(Path::new(HYBRID)).unwrap().spec(), nodes[0].identity.layout);
        let state_pages = spec.page_map(layout).state_pages(0..spec.layers.len()).collect();
        Self { nodes, computed: [0; SEQUENCES], block: layout.block_tokens.into(), state_pages }
    }

    /// The next tokens of each (sequence, tokens).
    fn input(&self, rows: &[(usize, usize)], defers_state: bool) -> StepInput {
        let row = |&(sequence, tokens): &(usize, usize)| {
            let start = self.computed[sequence];
            let ids: Vec<u32> = (start..start + tokens).map(|at| (at * 37 + sequence * 11) as u32 % 200).collect();
            let mut row = greedy_row(&ids, start, 2 * sequence..2 * sequence + 2);
            row.defers_state = defers_state;
            row
        };
        StepInput::new(rows.iter().map(row).collect())
    }

    /// Both must give the same bits.
    fn step(&mut self, rows: &[(usize, usize)], defers_state: bool) {
        let [got, want] = [(0, defers_state), (1, false)].map(|(node, defers_state)| {
            let input = self.input(rows, defers_state);
            let output = self.nodes[node].engine.execute(input, &mut |_| ControlFlow::Continue(())).unwrap();
            output.rows.into_iter().map(|row| row.token.unwrap().logprob.to_bits()).collect::<Vec<_>>()
        });
        assert_eq!(got, want, "{rows:?} after {:?}", self.computed);
        rows.iter().for_each(|(sequence, tokens)| self.computed[*sequence] += tokens);
    }

    /// How many of a block's states rank 0's host has as they are now.
    fn current_states(&self, slot: usize) -> usize {
        let [deferring, through] = self.nodes.each_ref().map(|node| &node.slab);
        self.state_pages.iter().filter(|page| *deferring.read(slot, **page) == *through.read(slot, **page)).count()
    }
}

#[test]
fn a_state_reaches_the_host_only_when_its_block_fills_or_may_be_evicted() {
    for layout in LAYOUTS {
        let mut pair = Pair::new(layout);
        let all = pair.state_pages.len();
        pair.step(&[(0, pair.block - 4), (1, 2)], true);
        // The sequences take turns, as a pipeline's batches do.
        (0..6).for_each(|turn| pair.step(&[(turn % 2, 1)], true));
        assert_eq!([0, 2].map(|slot| pair.current_states(slot)), [0, 0], "{layout}");
        pair.step(&[(0, 1), (1, 1)], true);
        assert_eq!([0, 2].map(|slot| pair.current_states(slot)), [all, 0], "{layout}");
        pair.step(&[(2, 1), (3, 1), (4, 1), (5, 1)], true);
        assert_eq!([2, 4].map(|slot| pair.current_states(slot)), [all, 0], "{layout}");
        // Sequence 2 has ended, and its block is given to a transfer, which its old state must not overwrite.
        let slab = pair.nodes[0].slab.clone();
        (0..slab.layers()).for_each(|page| slab.write(4, page).fill(7));
        pair.step(&[(0, 1), (1, 1), (3, 1)], true);
        assert!((0..slab.layers()).all(|page| slab.read(4, page).iter().all(|byte| *byte == 7)), "{layout}");
        // A row that is transferred writes through.
        pair.step(&[(1, 1)], false);
        assert_eq!([2, 6].map(|slot| pair.current_states(slot)), [all, 0], "{layout}");
    }
}

#[test]
fn rejected_drafts_leave_no_trace_on_any_rank() {
    for (layout, device) in LAYOUTS.into_iter().flat_map(|layout| [(layout, None), (layout, Some(6))]) {
        let flags = if device.is_some() { format!("{layout} --libtorch-decoder --kv-host-size 8MiB") } else { layout.into() };
        let (mut plain, mut drafting) = (start(HYBRID, 2, layout).0, start_with(HYBRID, 2, &flags, device).0);
        let (spec, kv) = (Checkpoint::open(Path::new(HYBRID)).unwrap().spec(), plain.identity.layout);
        let pages: Vec<usize> = spec.page_map(kv).state_pages(0..spec.layers.len()).collect();
        assert!(drafting.engine.info().speculation.rows_max >= 12, "{flags}");
        drafts_leave_no_trace(
            (&mut *plain.engine, &plain.slab),
            (&mut *drafting.engine, &drafting.slab),
            kv.block_tokens.into(),
            &pages,
        );
    }
}

/// Each rank's device has the memory of four whole blocks.
#[test]
fn a_long_sequence_takes_memory_from_the_states_of_others_and_none_is_lost() {
    let mut pair = Pair::new(LAYOUTS[0]);
    pair.step(&[(0, 3), (1, 3), (2, 3), (3, 3)], true);
    for start in (0..7 * pair.block).step_by(pair.block) {
        let mut row = greedy_row(&vec![7; pair.block - 1], start, 12..19);
        let last = greedy_row(&[7], start + pair.block - 1, 12..19);
        row.defers_state = true;
        for row in [row, last] {
            let [got, want] = pair.nodes.each_mut().map(|node| {
                node.engine.execute(StepInput::new(vec![row.clone()]), &mut |_| ControlFlow::Continue(())).unwrap().rows
            });
            assert_eq!(got, want);
        }
        pair.step(&[(3, 1)], true);
    }
    pair.step(&[(0, 1), (1, 1), (2, 1), (3, 1)], true);
}

mod slow {
    use super::*;

    #[test]
    fn random_steps_with_evictions_and_cancelled_steps_lose_no_state() {
        for layout in LAYOUTS {
            let (mut pair, mut dice) = (Pair::new(layout), 0);
            let mut roll = |below: usize| {
                dice += 1;
                mix(dice) as usize % below
            };
            for _ in 0..80 {
                let (first, distance, block) = (roll(SEQUENCES), 1 + roll(SEQUENCES - 1), pair.block);
                let mut rows = vec![(first, [1, 1, 1, block / 3][roll(4)]), ((first + distance) % SEQUENCES, 1)];
                rows.truncate(1 + roll(2));
                for &(sequence, tokens) in &rows {
                    pair.computed[sequence] *= usize::from(pair.computed[sequence] + tokens <= 2 * block);
                }
                if roll(8) == 0 {
                    let mut cancelled = pair.input(&rows, true);
                    cancelled.repeatable = true;
                    assert!(pair.nodes[0].engine.execute(cancelled, &mut |_| ControlFlow::Break(())).is_err());
                }
                pair.step(&rows, roll(6) > 0);
            }
            assert!(pair.nodes[0].engine.device_report().unwrap().host_hit_tokens > 0, "nothing was evicted");
        }
    }
}
