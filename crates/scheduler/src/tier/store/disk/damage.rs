//! What a read that failed says about a disk's records.

use millrace_types::ids::Time;
use millrace_types::message::FaultKind;

use super::Disk;
use crate::tier::Read;
use crate::tier::index::Loss;
use crate::tier::run::{RunRead, RunWrite};
use crate::tier::store::base::Base;

impl Disk {
    /// The read of one record has ended.
    pub(super) fn was_read(&mut self, base: &mut Base, now: Time, asked: &RunRead, read: Read) {
        match read {
            Read::Hit | Read::Bare | Read::Part(_) => {}
            // The storage has failed, which says nothing about a run.
            Read::Failed(_) => {}
            Read::WindowLost => {
                base.load.damaged_blocks += 1;
                self.remove_window(base, now, asked.key);
            }
            Read::Missing => {
                if let Some(blocks) = self.mark_lost(base, asked, Loss::File)
                    && base.faults.lost_drives() > 0
                {
                    base.load.damaged_blocks += blocks;
                    base.faults.count_on_drive(blocks);
                }
            }
            Read::Lost(mut fault) => {
                let loss = match fault.kind() {
                    FaultKind::Corrupt => Loss::Record,
                    FaultKind::Cut => Loss::Tail,
                    _ => Loss::File,
                };
                fault.blocks = self.mark_lost(base, asked, loss).unwrap_or(0);
                if fault.blocks > 0 {
                    base.note_file(now, *fault);
                }
            }
        }
    }

    /// Returns how many records were not known to be lost. `None` if the record's absence is no loss.
    fn mark_lost(&mut self, base: &Base, asked: &RunRead, loss: Loss) -> Option<u64> {
        // The result of a write in flight will say what the file has.
        let writes_record = |write: &RunWrite| write.blocks.iter().any(|(hash, _)| *hash == asked.key.name);
        if base.jobs.run_writes().any(writes_record) {
            return None;
        }
        self.index.set_damaged(&asked.key.name, asked.location, loss)
    }
}
