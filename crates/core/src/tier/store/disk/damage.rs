//! What a read that failed says about a disk's records.

use super::Disk;
use crate::ids::Time;
use crate::message::{FaultKind, LossReason};
use crate::tier::index::Loss;
use crate::tier::run::{Location, RunWrite};
use crate::tier::store::base::Base;
use crate::tier::{Key, Read};

impl Disk {
    /// A read has ended. `location` is where it expected its record, unless that was no record of a run.
    pub(super) fn was_read(&mut self, base: &mut Base, now: Time, (key, location): (Key, Option<Location>), read: Read) {
        let loss = match &read {
            Read::WindowLost => {
                base.load.damaged_blocks += 1;
                return self.remove_window(base, now, key);
            }
            Read::Hit | Read::Bare | Read::Part(_) => return,
            // The storage has failed, which says nothing about a run.
            Read::Failed(_) if base.sizes.has_runs() => return,
            Read::Damaged | Read::Failed(_) => Loss::Record,
            Read::Missing => Loss::File,
            Read::Lost(fault) => match fault.kind() {
                FaultKind::Corrupt => Loss::Record,
                FaultKind::Cut => Loss::Tail,
                _ => Loss::File,
            },
        };
        let Some(blocks) = self.mark_lost(base, now, (key, location), loss) else { return };
        match read {
            Read::Lost(mut fault) if blocks > 0 => {
                fault.blocks = blocks;
                base.note_file(now, *fault);
            }
            Read::Damaged => base.load.damaged_blocks += blocks,
            Read::Missing if base.faults.lost_drives() > 0 => {
                base.load.damaged_blocks += blocks;
                base.faults.count_on_drive(blocks);
            }
            _ => {}
        }
    }

    /// Returns how many records were not known to be lost. `None` if the record's absence is no loss.
    fn mark_lost(&mut self, base: &mut Base, now: Time, (key, location): (Key, Option<Location>), loss: Loss) -> Option<u64> {
        let Some(location) = location else {
            // Only runs are repaired. With runs, such a read was for a block that had been deleted already.
            if base.sizes.has_runs() || !self.index.has(&key.name) {
                return None;
            }
            self.remove_subtree(base, now, &key.name, LossReason::Damaged);
            return Some(1);
        };
        // The result of a write in flight will say what the file has.
        let writes_record = |write: &RunWrite| write.blocks.iter().any(|(hash, _)| *hash == key.name);
        if base.jobs.run_writes().any(writes_record) {
            return None;
        }
        self.index.set_damaged(&key.name, location, loss)
    }
}
