//! Which seated sequences count against [`rows_max`](super::BatchConfig::rows_max).
//!
//! One that waits for work beside the steps takes no row, so others are admitted meanwhile. When it is ready there can be more
//! sequences than rows. A step then has the most urgent ones, and those that decode before prompts.

use alloc::collections::{BTreeMap, BTreeSet};

use millrace_types::identity::Owner;

use super::Batch;
use super::sequence::{Phase, Sequence};

impl Batch {
    /// O(sequences).
    pub(super) fn has_free_row(&self) -> bool {
        let taking = self.sequences.values().filter(|s| s.is_seated() && !s.is_background && !self.is_parked(s));
        let reserved = self.precopies.iter().filter(|id| self.holds.contains_key(id));
        taking.count() + reserved.count() < self.config.rows_max as usize
    }

    /// Tenants with as many sequences without a row as there are rows. That bounds their jobs, loads and idle blocks.
    pub(super) fn crowded_tenants(&self) -> BTreeSet<Owner> {
        let mut parked = BTreeMap::<Owner, u32>::new();
        for sequence in self.sequences.values().filter(|s| s.is_seated() && !s.is_background && self.is_parked(s)) {
            *parked.entry(sequence.owner).or_default() += 1;
        }
        parked.into_iter().filter(|(_, count)| *count >= self.config.rows_max).map(|(owner, _)| owner).collect()
    }

    /// Whether a waiting sequence might be left without a row once it is seated.
    pub(super) fn may_park(&self, sequence: &Sequence) -> bool {
        let computes_beside = sequence.grammar().is_some() || sequence.images().is_some() || sequence.awaits_trial();
        let may_load = self.loads && self.hits_max(sequence) > 0;
        sequence.lacks_its_adapter() || !sequence.receives() && (computes_beside || may_load)
    }

    /// Whether a seated sequence waits for its adapter, a load, its grammar, an image or its trial.
    fn is_parked(&self, sequence: &Sequence) -> bool {
        sequence.lacks_its_adapter()
            || match sequence.phase {
                // Most find at once that there is nothing to load.
                Phase::Loading => sequence.is_load_asked,
                Phase::Running => sequence.awaits_slow_mask() || sequence.awaits_trial() || self.images.tokens_ready(sequence) == 0,
                _ => false,
            }
    }
}
