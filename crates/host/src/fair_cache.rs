//! A map of bounded size that tenants share. When it is full, the tenant that has the most loses what it has used least lately.

use std::collections::hash_map::Entry as Slot;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;

/// A full cache frees its size divided by this, so that finding the largest tenant is rare.
const EVICTED_DIVISOR: usize = 128;

/// Keys of different tenants must differ.
#[derive(Debug)]
pub struct FairCache<K, V> {
    bytes_max: usize,
    bytes: usize,
    entries: HashMap<K, Entry<V>>,
    shares: BTreeMap<u64, Share<K>>,
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    bytes: u32,
    /// Since it joined the end of its tenant's queue.
    is_used: bool,
}

#[derive(Debug)]
struct Share<K> {
    bytes: usize,
    queue: VecDeque<K>,
}

impl<K: Copy + Eq + Hash, V> FairCache<K, V> {
    /// Empty.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, entries: HashMap::new(), shares: BTreeMap::new() }
    }

    /// Counts as a use.
    pub fn get(&mut self, key: &K) -> Option<&mut V> {
        let entry = self.entries.get_mut(key)?;
        entry.is_used = true;
        Some(&mut entry.value)
    }

    /// Does not count as a use.
    pub fn peek(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    /// `heap_bytes` is what the value points to.
    pub fn insert(&mut self, tenant: u64, key: K, value: V, heap_bytes: usize) {
        // Tables and queues are half empty after they have grown.
        let bytes = heap_bytes + 2 * (size_of::<(K, Entry<V>)>() + size_of::<K>());
        let Some(entry_bytes) = u32::try_from(bytes).ok().filter(|_| bytes <= self.bytes_max / 2) else { return };
        let share = self.shares.entry(tenant).or_insert_with(|| Share { bytes: 0, queue: VecDeque::new() });
        let entry = Entry { value, bytes: entry_bytes, is_used: false };
        let freed = match self.entries.entry(key) {
            Slot::Occupied(mut old) => old.insert(Entry { is_used: true, ..entry }).bytes as usize,
            Slot::Vacant(new) => {
                new.insert(entry);
                share.queue.push_back(key);
                0
            }
        };
        (share.bytes, self.bytes) = ((share.bytes + bytes).saturating_sub(freed), self.bytes + bytes - freed);
        while self.bytes > self.bytes_max && self.evict() {}
    }

    /// Forgets all of the tenants that are not `kept`.
    pub fn retain_tenants(&mut self, kept: impl Fn(u64) -> bool) {
        for (_, share) in self.shares.extract_if(.., |tenant, _| !kept(*tenant)) {
            self.bytes -=
                share.queue.iter().filter_map(|key| self.entries.remove(key)).map(|entry| entry.bytes as usize).sum::<usize>();
        }
    }

    fn evict(&mut self) -> bool {
        let Some(share) = self.shares.values_mut().filter(|share| !share.queue.is_empty()).max_by_key(|share| share.bytes) else {
            return false;
        };
        let wanted = share.bytes.saturating_sub((self.bytes_max / EVICTED_DIVISOR).max(1));
        while let Some(key) = share.queue.pop_front() {
            let Slot::Occupied(mut slot) = self.entries.entry(key) else { continue };
            if std::mem::take(&mut slot.get_mut().is_used) {
                share.queue.push_back(key);
                continue;
            }
            let bytes = slot.remove().bytes as usize;
            (share.bytes, self.bytes) = (share.bytes.saturating_sub(bytes), self.bytes - bytes);
            if share.bytes <= wanted {
                break;
            }
        }
        if share.queue.capacity() > 4 * share.queue.len() {
            share.queue.shrink_to_fit();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_that_floods_it_loses_only_its_own_unused_entries() {
        let mut cache = FairCache::<u64, ()>::new(100_000);
        (0..20).for_each(|key| cache.insert(1, key, (), 1000));
        for key in 100..10_000 {
            cache.insert(2, key, (), 1000);
            assert!(cache.get(&100).is_some() && cache.bytes <= 100_000);
        }
        assert!((0..20).all(|key| cache.peek(&key).is_some()) && cache.peek(&101).is_none() && cache.peek(&9999).is_some());
        cache.retain_tenants(|tenant| tenant == 1);
        assert_eq!((cache.entries.len(), cache.bytes), (20, cache.shares[&1].bytes));
    }
}
