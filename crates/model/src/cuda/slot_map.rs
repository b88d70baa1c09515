//! Which blocks of the host pool the device holds, and in which slots. It copies nothing.
//!
//! Every computed token is written through to the host, so eviction is free: the least recently used block goes, and of one sequence
//! the last block first, as in vLLM. A copy is stale when its host block's write count has changed.

use std::ops::Range;

/// A block that none of so many steps has needed is idle. Batches that take turns in a pipeline come back sooner.
const RECENT_STEPS: u64 = 16;

/// A block that is needed on the device.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    pub(super) host: usize,
    /// Whether its content is read; otherwise it is written from its first token on.
    pub(super) read: bool,
}

/// What a device slot is to be filled with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fill {
    /// The step writes it.
    Nothing,
    /// KV that came from another node or from storage.
    Arrival,
    /// KV that the device had before.
    HostHit,
}

/// A slot that holds another block from now on, or a newer version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placed {
    pub(super) slot: usize,
    pub(super) host: usize,
    pub(super) fill: Fill,
}

/// More blocks are needed at once than the device has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Full {
    pub(super) needed: usize,
}

#[derive(Clone, Copy, Default)]
struct Block {
    slot: Option<u32>,
    /// Its write count when the device last had it.
    version: Option<u64>,
    /// The last step that needed it.
    step: u64,
}

/// A device slot in the LRU list.
#[derive(Clone, Copy)]
struct Link {
    host: Option<u32>,
    older: u32,
    newer: u32,
}

pub(super) struct SlotMap {
    /// By host slot.
    blocks: Vec<Block>,
    /// The slots in use. The memory of the others is lent.
    active: Range<usize>,
    /// A ring of those slots. Its last entry is no slot: it follows the newest and precedes the oldest.
    links: Vec<Link>,
    step: u64,
    /// The steps since then that have held the same blocks.
    repeats: u64,
    /// Slots that this step holds.
    held: usize,
}

impl SlotMap {
    pub(super) fn new(slots: usize, host_slots: usize) -> Self {
        Self::with_active(0..slots, slots, host_slots)
    }

    /// With only some of its `capacity` slots in use.
    pub(super) fn with_active(active: Range<usize>, capacity: usize, host_slots: usize) -> Self {
        let links = vec![Link { host: None, older: capacity as u32, newer: capacity as u32 }; capacity + 1];
        let mut map = Self { blocks: vec![Block::default(); host_slots], active: 0..0, links, step: 1, repeats: 0, held: 0 };
        map.resize(active);
        map
    }

    /// Slots in use.
    pub(super) fn slots(&self) -> usize {
        self.active.len()
    }

    /// All slots are below this.
    pub(super) fn capacity(&self) -> usize {
        self.links.len() - 1
    }

    /// Blocks that this step has claimed.
    pub(super) fn held(&self) -> usize {
        self.held
    }

    /// Uses these slots from now on, and evicts the blocks in others. New slots are taken first. O(slots that change).
    pub(super) fn resize(&mut self, active: Range<usize>) {
        let (before, end) = (std::mem::replace(&mut self.active, active.clone()), self.capacity());
        let outside = |own: &Range<usize>, other: &Range<usize>| {
            (own.start..own.end.min(other.start)).chain(own.start.max(other.end)..own.end)
        };
        for slot in outside(&before, &active) {
            self.unlink(slot);
            if let Some(host) = self.links[slot].host.take() {
                self.blocks[host as usize].slot = None;
            }
        }
        outside(&active, &before).rev().for_each(|slot| self.link_after(end, slot));
    }

    /// How many slots, up to `most`, are empty or hold a block that no recent step has needed.
    pub(super) fn idle(&self, most: usize) -> usize {
        let newer = |slot: &usize| Some(self.links[*slot].newer as usize).filter(|slot| *slot != self.capacity());
        let last_steps =
            std::iter::successors(newer(&self.capacity()), newer).map(|slot| Some(self.blocks[self.host_of(slot)?].step));
        let unclaimed = last_steps.filter(|step| *step != Some(self.step));
        unclaimed.take(most).take_while(|step| step.is_none_or(|step| step + RECENT_STEPS <= self.step + self.repeats)).count()
    }

    /// The blocks of the last step may be evicted again.
    pub(super) fn begin_step(&mut self) {
        let last = self.step + std::mem::take(&mut self.repeats);
        // The held blocks are the newest.
        let mut slot = self.links[self.capacity()].older as usize;
        while last > self.step
            && let Some(host) = self.host_of(slot).filter(|host| self.blocks[*host].step == self.step)
        {
            self.blocks[host].step = last;
            slot = self.links[slot].older as usize;
        }
        (self.step, self.held) = (last + 1, 0);
    }

    /// Begins a step that holds the blocks of the last one. O(1).
    pub(super) fn repeat_step(&mut self) {
        self.repeats += 1;
    }

    /// Has a sequence's new block evicted just before its `previous` one. The device has both.
    pub(super) fn append(&mut self, host: usize, previous: usize) {
        let Some((slot, newer)) = self.slot_of(host).zip(self.slot_of(previous)).filter(|_| host != previous) else { return };
        self.unlink(slot);
        self.link_after(self.links[newer].older as usize, slot);
    }

    /// Gives each block a slot until the next step, and says which slots changed. A block's first mention in a step decides whether it is
    /// read. `version` gives a host block's write count. O(needs).
    pub(super) fn place(&mut self, needs: impl Iterator<Item = Need>, version: impl Fn(usize) -> u64) -> Result<Vec<Placed>, Full> {
        let needs = self.claim(needs);
        self.fill(&needs, version)
    }

    /// The first half of [`Self::place`]. Returns the blocks that are new to this step.
    pub(super) fn claim(&mut self, needs: impl Iterator<Item = Need>) -> Vec<Need> {
        let step = self.step;
        let needs: Vec<Need> = needs.filter(|need| std::mem::replace(&mut self.blocks[need.host].step, step) != step).collect();
        self.held += needs.len();
        needs
    }

    /// The second half, for what the last [`Self::claim`] returned.
    pub(super) fn fill(&mut self, needs: &[Need], version: impl Fn(usize) -> u64) -> Result<Vec<Placed>, Full> {
        if self.held > self.slots() {
            needs.iter().for_each(|need| self.blocks[need.host].step = 0);
            self.held -= needs.len();
            return Err(Full { needed: self.held + needs.len() });
        }
        // Those that are there come first, so that none of them is the oldest.
        needs.iter().for_each(|need| self.touch(need.host));
        let placed = needs.iter().filter_map(|need| self.place_one(*need, version(need.host))).collect();
        needs.iter().rev().for_each(|need| self.touch(need.host));
        Ok(placed)
    }

    /// Keeps blocks that the device has until the next step, as [`Self::place`] would.
    pub(super) fn hold(&mut self, hosts: impl DoubleEndedIterator<Item = usize>) {
        for host in hosts.rev() {
            self.held += usize::from(std::mem::replace(&mut self.blocks[host].step, self.step) != self.step);
            self.touch(host);
        }
    }

    /// Evicts a block that no step holds. Its slot is taken first.
    pub(super) fn forget(&mut self, host: usize) {
        let Some(slot) = self.blocks[host].slot.take().map(|slot| slot as usize) else { return };
        self.links[slot].host = None;
        self.unlink(slot);
        self.link_after(self.capacity(), slot);
    }

    /// The device's copy of a block will be that of this write count.
    pub(super) fn renew(&mut self, host: usize, version: u64) {
        self.blocks[host].version = self.slot_of(host).map(|_| version);
    }

    /// The slot that holds a host block.
    pub(super) fn slot_of(&self, host: usize) -> Option<usize> {
        self.blocks[host].slot.map(|slot| slot as usize)
    }

    /// Whether the device has a host block as it is at this write count.
    pub(super) fn has(&self, host: usize, version: u64) -> bool {
        self.blocks[host].slot.is_some() && self.blocks[host].version == Some(version)
    }

    /// The host block in a slot.
    pub(super) fn host_of(&self, slot: usize) -> Option<usize> {
        self.links[slot].host.map(|host| host as usize)
    }

    /// Has new blocks take the highest slots first. It must hold none.
    pub(super) fn take_last_first(&mut self) {
        for slot in self.active.clone() {
            self.unlink(slot);
            self.link_after(self.capacity(), slot);
        }
    }

    /// Forgets all copies, when it is not known which uploads failed.
    pub(super) fn clear(&mut self) {
        *self = Self::with_active(self.active.clone(), self.capacity(), self.blocks.len());
    }

    fn place_one(&mut self, Need { host, read }: Need, version: u64) -> Option<Placed> {
        let is_unchanged = self.blocks[host].version.replace(version) == Some(version);
        let slot = match self.slot_of(host) {
            Some(_) if is_unchanged || !read => return None,
            Some(slot) => slot,
            None => self.take_oldest(host),
        };
        let fill = match (read, is_unchanged) {
            (false, _) => Fill::Nothing,
            (true, true) => Fill::HostHit,
            (true, false) => Fill::Arrival,
        };
        Some(Placed { slot, host, fill })
    }

    fn take_oldest(&mut self, host: usize) -> usize {
        let slot = self.links[self.capacity()].newer;
        if let Some(evicted) = self.links[slot as usize].host.replace(host as u32) {
            self.blocks[evicted as usize].slot = None;
        }
        self.blocks[host].slot = Some(slot);
        self.touch(host);
        slot as usize
    }

    /// Makes a block the newest, if the device has it.
    fn touch(&mut self, host: usize) {
        let Some(slot) = self.slot_of(host) else { return };
        self.unlink(slot);
        self.link_after(self.links[self.capacity()].older as usize, slot);
    }

    fn unlink(&mut self, slot: usize) {
        let Link { older, newer, .. } = self.links[slot];
        self.links[older as usize].newer = newer;
        self.links[newer as usize].older = older;
    }

    fn link_after(&mut self, older: usize, slot: usize) {
        let newer = std::mem::replace(&mut self.links[older].newer, slot as u32);
        self.links[newer as usize].older = slot as u32;
        (self.links[slot].older, self.links[slot].newer) = (older as u32, newer);
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::sampling::mix;

    use super::*;

    fn step(map: &mut SlotMap, hosts: &[usize], read: bool) -> Result<Vec<(usize, Fill)>, Full> {
        map.begin_step();
        let placed = map.place(hosts.iter().map(|&host| Need { host, read }), |_| 0)?;
        Ok(placed.iter().map(|placed| (placed.host, placed.fill)).collect())
    }

    #[test]
    fn the_end_of_the_oldest_sequence_is_evicted_and_comes_back_as_a_hit() {
        let mut map = SlotMap::new(4, 10);
        step(&mut map, &[1, 2, 3], false).unwrap();
        assert_eq!(step(&mut map, &[7, 8], true), Ok(vec![(7, Fill::Arrival), (8, Fill::Arrival)]));
        assert_eq!(step(&mut map, &[1, 2, 3, 1], true), Ok(vec![(3, Fill::HostHit)]));
        assert_eq!([7, 8].map(|host| map.slot_of(host).is_some()), [true, false]);
        assert_eq!(step(&mut map, &[0, 1, 2, 3, 4], true), Err(Full { needed: 5 }));
        map.clear();
        assert_eq!(step(&mut map, &[1], true), Ok(vec![(1, Fill::Arrival)]));
    }

    #[test]
    fn lent_slots_lose_their_blocks_and_returned_ones_are_taken_first() {
        let mut map = SlotMap::with_active(2..5, 5, 10);
        step(&mut map, &[1, 2, 3], false).unwrap();
        map.resize(3..5);
        assert_eq!(([1, 2, 3].map(|host| map.slot_of(host)), map.idle(9)), ([None, Some(3), Some(4)], 0));
        map.resize(1..5);
        assert_eq!((map.idle(9), step(&mut map, &[1, 7], true)), (2, Ok(vec![(1, Fill::HostHit), (7, Fill::Arrival)])));
        (0..RECENT_STEPS).for_each(|_| drop(step(&mut map, &[7], true)));
        assert_eq!((map.idle(9), map.slot_of(2)), (3, Some(3)));
    }

    #[test]
    fn a_repeated_step_leaves_the_order_and_the_ages_of_one_that_holds_its_blocks_again() {
        let state_after = |steps: usize, repeats: bool| {
            let mut map = SlotMap::new(40, 99);
            step(&mut map, &[90, 91], false).unwrap();
            let mut tables = [vec![0, 1], vec![0, 40]];
            step(&mut map, &tables.concat(), false).unwrap();
            for turn in 0..steps {
                let table = &mut tables[turn % 2];
                let previous = table[table.len() - 1];
                table.push(previous + 1);
                map.place(std::iter::once(Need { host: previous + 1, read: false }), |_| 0).unwrap();
                if repeats {
                    map.append(previous + 1, previous);
                    map.repeat_step();
                } else {
                    map.begin_step();
                    map.hold(tables.concat().into_iter());
                }
            }
            let during = (map.held(), map.idle(usize::MAX));
            map.begin_step();
            let after = map.idle(usize::MAX);
            let evicted = Vec::from_iter((0..40).map(|_| {
                let oldest = map.host_of(map.links[map.capacity()].newer as usize);
                map.take_oldest(98);
                oldest
            }));
            (during, after, evicted)
        };
        for steps in [1, 14, 15, 16, 30] {
            assert_eq!(state_after(steps, true), state_after(steps, false), "{steps} steps");
        }
    }

    /// Blocks are numbers. Others write to the host, steps read and write on the device, and a list is the reference for the LRU order.
    #[test]
    fn random_steps_read_what_the_host_has_and_upload_only_what_lru_must() {
        let (mut dice, mut uploads, mut refusals) = (0u64, 0, 0);
        let mut roll = |below: usize| {
            dice += 1;
            mix(dice) as usize % below
        };
        for _ in 0..100 {
            let slots = 1 + roll(10);
            let hosts = slots + roll(20);
            let (mut map, mut device) = (SlotMap::new(slots, hosts), vec![usize::MAX; slots]);
            let (mut content, mut versions) = ((0..hosts).collect::<Vec<_>>(), vec![0; hosts]);
            let mut lru: Vec<usize> = Vec::new();
            for _ in 0..100 {
                let written = roll(hosts);
                (content[written], versions[written]) = (roll(1 << 40), versions[written] + 1);
                map.begin_step();
                let mut held: Vec<Need> = Vec::new();
                // The step's own blocks, then a prefetch.
                for _ in 0..2 {
                    let needs: Vec<Need> = (0..roll(slots + 2)).map(|_| Need { host: roll(hosts), read: roll(4) > 0 }).collect();
                    let mut new: Vec<Need> = Vec::new();
                    for need in &needs {
                        if !held.iter().chain(&new).any(|known| known.host == need.host) {
                            new.push(*need);
                        }
                    }
                    let result = map.place(needs.iter().copied(), |host| versions[host]);
                    assert_eq!(result.is_err(), held.len() + new.len() > slots);
                    let Ok(placed) = result else {
                        refusals += 1;
                        continue;
                    };
                    for Placed { slot, host, fill } in placed {
                        assert!(!lru.contains(&host) || fill == Fill::Arrival && device[slot] != content[host]);
                        device[slot] = if fill == Fill::Nothing { usize::MAX } else { content[host] };
                        uploads += usize::from(fill != Fill::Nothing);
                    }
                    for need in new.iter().filter(|need| !need.read) {
                        content[need.host] = roll(1 << 40);
                        device[map.slot_of(need.host).unwrap()] = content[need.host];
                    }
                    lru.retain(|host| !new.iter().any(|need| need.host == *host));
                    lru.extend(new.iter().rev().map(|need| need.host));
                    lru.drain(..lru.len().saturating_sub(slots));
                    held.extend(new);
                }
                assert!(held.iter().all(|need| device[map.slot_of(need.host).unwrap()] == content[need.host]));
                let is_mapped = |host: usize| map.slot_of(host).is_some_and(|slot| map.host_of(slot) == Some(host));
                assert!((0..hosts).all(|host| is_mapped(host) == lru.contains(&host)));
            }
        }
        assert!(uploads > 5_000 && refusals > 500, "{uploads} uploads, {refusals} refusals");
    }
}
