//! Reads and advances a [`History`] in the rank's runs of its page.

use std::ops::Range;

use super::Cpu;
use crate::backend::History;
use crate::backend::recurrent::Segment;

impl Cpu {
    /// See [`crate::backend::TensorOps::earlier`].
    pub(super) fn advance_history(&self, segments: &[Segment], history: &History, new: &[f32]) -> Vec<Vec<f32>> {
        let width = history.width;
        let page = self.shard.caches_of(history.cache.layer)[history.cache.cache].pages.start;
        let (count, runs) = self.shard.runs(page).split_last().expect("a state ends with its count of tokens");
        let own_bytes = history.first * size_of::<f32>()..(history.first + history.past * width) * size_of::<f32>();
        let runs = runs.iter().filter(|run| own_bytes.contains(&run.local));
        // Bytes of the page, and where they begin in the history.
        let runs: Vec<(Range<usize>, usize)> = runs.map(|run| (run.host.clone(), run.local - own_bytes.start)).collect();
        let mut delayed = vec![Vec::with_capacity(new.len()); history.delays.len()];
        for segment in segments {
            let mut vectors = vec![0f32; history.past * width];
            if let Some(from) = segment.from {
                let stored = self.slab.read(from, page);
                let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut vectors);
                runs.iter().for_each(|(host, at)| bytes[*at..][..host.len()].copy_from_slice(&stored[host.clone()]));
            }
            let own = &new[segment.tokens.start * width..segment.tokens.end * width];
            vectors.extend_from_slice(own);
            for (delay, out) in history.delays.iter().zip(&mut delayed) {
                out.extend_from_slice(&vectors[(history.past - delay) * width..][..own.len()]);
            }
            if segment.is_draft {
                continue;
            }
            let mut stored = self.slab.write(segment.slot, page);
            let bytes: &[u8] = bytemuck::cast_slice(&vectors[own.len()..]);
            runs.iter().for_each(|(host, at)| stored[host.clone()].copy_from_slice(&bytes[*at..][..host.len()]));
            if count.owned {
                stored[count.host.clone()].copy_from_slice(&(segment.positions.end as f32).to_ne_bytes());
            }
        }
        delayed
    }
}
