//! Finds the parts of contexts that several tokens of a step share, and orders the work of decode attention.
//!
//! Parts are compared one by one, by their slots. So any number of groups, nested prefixes and a sequence's own draft tokens are found alike.

use std::ops::Range;

use millrace_types::ids::Slot;

/// Most tokens of one job. Reading and packing the part costs little beside so many.
const JOB_TOKENS_MAX: usize = 64;

/// A part of the context of one token.
pub(super) struct Part<'a> {
    /// Its cells, counted in the sequence.
    pub(super) cells: Range<usize>,
    /// The blocks that have them.
    pub(super) slots: &'a [Slot],
    /// The tokens that are seen, counted from the first cell.
    pub(super) context: Range<usize>,
    /// The same for the tokens of one sequence.
    pub(super) sequence: usize,
}

impl Part<'_> {
    /// Equal where the same keys and values are read.
    fn source(&self) -> (usize, &[Slot], usize, usize) {
        (self.cells.start, self.slots, self.context.start, self.context.end)
    }
}

/// Some parts, as jobs for threads.
#[derive(Debug, PartialEq)]
pub(super) struct Jobs {
    /// Indices of the parts: the shared ones job by job, then the others, each a job of its own.
    pub(super) order: Vec<usize>,
    /// How many parts each shared job has.
    pub(super) shared: Vec<usize>,
}

impl Jobs {
    /// Each part by itself. Tokens of one sequence read a part one after the other, while it is in the cache.
    pub(super) fn apart(parts: &[Part<'_>]) -> Self {
        let mut order: Vec<usize> = (0..parts.len()).collect();
        order.sort_by_key(|index| (parts[*index].sequence, parts[*index].cells.start));
        Self { order, shared: Vec::new() }
    }

    /// Parts that read the same together, in jobs small enough that each of `threads` gets one.
    pub(super) fn cascade(parts: &[Part<'_>], threads: usize) -> Self {
        let mut sorted: Vec<usize> = (0..parts.len()).collect();
        sorted.sort_by_key(|index| parts[*index].source());
        let groups = sorted.chunk_by(|a, b| parts[*a].source() == parts[*b].source());
        let (groups, alone): (Vec<_>, Vec<_>) = groups.partition(|group| group.len() > 1);
        let (mut order, mut alone) = (groups.concat(), alone.concat());
        let size_max = order.len().div_ceil(threads).min(JOB_TOKENS_MAX);
        let jobs = groups.iter().flat_map(|group| group.chunks(group.len().div_ceil(group.len().div_ceil(size_max))));
        alone.sort_unstable_by_key(|index| (parts[*index].sequence, parts[*index].cells.start, *index));
        order.append(&mut alone);
        Self { order, shared: jobs.map(<[usize]>::len).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One whole part for each slot of each table.
    fn parts<'a>(tables: &[&'a [Slot]]) -> Vec<Part<'a>> {
        let of_table = |(sequence, table): (usize, &&'a [Slot])| {
            table.chunks(1).enumerate().map(move |(at, slots)| Part { cells: at..at + 1, slots, context: 0..64, sequence })
        };
        tables.iter().enumerate().flat_map(of_table).collect()
    }

    #[test]
    fn groups_and_nested_prefixes_are_found() {
        let tables = [[1, 2, 3], [7, 8, 9], [1, 2, 4], [1, 5, 6], [7, 10, 11]].map(|table| table.map(Slot));
        let jobs = Jobs::cascade(&parts(&tables.each_ref().map(|table| &table[..])), 2);
        assert_eq!(jobs, Jobs { order: vec![0, 6, 9, 3, 12, 1, 7, 2, 4, 5, 8, 10, 11, 13, 14], shared: vec![3, 2, 2] });
    }

    #[test]
    fn a_part_that_windows_cut_differently_is_not_shared() {
        let mut parts = parts(&[&[Slot(1)], &[Slot(1)]]);
        parts[1].context.start = 1;
        assert_eq!(Jobs::cascade(&parts, 1), Jobs::apart(&parts));
    }

    #[test]
    fn a_large_group_is_divided_evenly() {
        let parts = parts(&[&[Slot(1)][..]; 100]);
        assert_eq!(Jobs::cascade(&parts, 1).shared, [50; 2]);
        assert_eq!(Jobs::cascade(&parts, 4).shared, [25; 4]);
    }
}
