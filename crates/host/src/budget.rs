//! Shares what the process may still take between work and held data.
//!
//! Work, such as decoding an image, ends by itself. So it may take nearly all, and waits for other work in order of arrival. Held
//! data, such as a request's body, stays for as long as a client likes. So nothing waits for it, and a tenant may hold only as much
//! as it leaves free: `n` greedy tenants leave one part in `n + 1` to the others.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::limit::{Limit, Shortage};

/// Work leaves one part in so many, so that bodies can arrive while it runs.
const PARTS: u64 = 8;
/// A hold of up to this size is not counted, so that ordinary requests are never refused.
const UNCOUNTED_BYTES_MAX: u64 = 64 << 10;
/// Holds grow in many small steps. Those and work that is far from the limit share a measurement for this long.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(100);

/// The memory of one process. Clones share it.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    ceiling: Option<Limit>,
    ledger: Mutex<Ledger>,
    changed: Condvar,
}

struct Ledger {
    /// What would be free without work and holds.
    capacity: Limit,
    measured: Instant,
    working_bytes: u64,
    held_bytes: u64,
    tenants: HashMap<String, u64>,
    /// The place in the queue that is served next, and the first free one.
    first_turn: u64,
    next_turn: u64,
}

/// Memory for work, until this is dropped.
#[must_use]
pub struct Reservation {
    budget: Budget,
    bytes: u64,
}

/// Memory that a tenant's request holds, until this is dropped.
pub struct Hold {
    budget: Budget,
    tenant: String,
    /// Its bytes, or its first refusal beside those that it had by then.
    state: Mutex<(u64, Option<Shortage>)>,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Budget {
    /// Within the process's limits, and within `ceiling`: what is left of a limit once memory that is promised is in use.
    #[must_use]
    pub fn new(ceiling: Option<Limit>) -> Self {
        let (capacity, measured, tenants) = (lower(Limit::tightest(), ceiling), Instant::now(), HashMap::new());
        let ledger = Ledger { capacity, measured, working_bytes: 0, held_bytes: 0, tenants, first_turn: 0, next_turn: 0 };
        Self(Arc::new(Shared { ceiling, ledger: Mutex::new(ledger), changed: Condvar::new() }))
    }

    /// Reserves the upper end of `bytes`, or all that work may have if that is less. Blocks while other work has the memory, so the
    /// caller must have no other reservation.
    ///
    /// # Errors
    /// The lower end does not fit even without other work.
    pub fn reserve(&self, bytes: RangeInclusive<u64>) -> Result<Reservation, Shortage> {
        let (mut ledger, (least, most)) = (self.0.ledger.lock(), bytes.into_inner());
        let is_small = most.saturating_add(ledger.working_bytes) <= ledger.capacity.less(ledger.held_bytes).free_bytes / 2;
        let is_measured = is_small && ledger.measured.elapsed() <= MEASUREMENT_AGE_MAX;
        let best = for_work(if is_measured { ledger.capacity } else { self.measure(&mut ledger) });
        if least > best.free_bytes {
            return Err(Shortage { needed_bytes: least, limit: best, is_final: true });
        }
        let turn = ledger.next_turn;
        ledger.next_turn += 1;
        let granted = loop {
            if let Some(decided) = (ledger.first_turn == turn).then(|| ledger.grant(least, most)).flatten() {
                break decided;
            }
            self.0.changed.wait(&mut ledger);
            self.measure(&mut ledger);
        };
        ledger.first_turn += 1;
        self.0.changed.notify_all();
        granted.map(|bytes| Reservation { budget: self.clone(), bytes })
    }

    /// A hold of no bytes yet.
    #[must_use]
    pub fn hold(&self, tenant: &str) -> Hold {
        Hold { budget: self.clone(), tenant: tenant.into(), state: Mutex::default() }
    }

    /// What would be free without work and holds.
    #[must_use]
    pub fn capacity_bytes(&self) -> u64 {
        let mut ledger = self.0.ledger.lock();
        self.measure(&mut ledger);
        ledger.capacity.free_bytes
    }

    /// Updates the capacity, and returns the most that it may be once all work has ended.
    fn measure(&self, ledger: &mut Ledger) -> Limit {
        let now = Limit::tightest();
        let best = lower(Limit { free_bytes: now.free_bytes + ledger.working_bytes + ledger.held_bytes, ..now }, self.0.ceiling);
        // The kernel does not tell how much of its reservation the work has taken so far, so the capacity grows only without work.
        ledger.capacity = lower(best, (ledger.working_bytes > 0).then_some(ledger.capacity));
        ledger.measured = Instant::now();
        best
    }
}

impl Ledger {
    /// `None` while the work has to wait.
    fn grant(&mut self, least: u64, most: u64) -> Option<Result<u64, Shortage>> {
        let alone = for_work(self.capacity).less(self.held_bytes);
        let bytes = most.min(alone.free_bytes).max(least);
        if self.working_bytes + bytes <= alone.free_bytes {
            self.working_bytes += bytes;
            return Some(Ok(bytes));
        }
        (self.working_bytes == 0).then_some(Err(Shortage { needed_bytes: least, limit: alone, is_final: self.held_bytes == 0 }))
    }

    /// Lets a hold of `own` bytes grow by `more`.
    fn add(&mut self, tenant: &str, own: u64, more: u64) -> Result<(), Shortage> {
        let (held, free) =
            (self.tenants.get(tenant).copied().unwrap_or(0), self.capacity.less(self.working_bytes + self.held_bytes));
        let more_max = free.free_bytes.saturating_sub(held) / 2;
        if more > more_max {
            let is_final = self.working_bytes == 0 && self.held_bytes == own || own + more > self.capacity.bytes / 2;
            return Err(Shortage { needed_bytes: own + more, limit: Limit { free_bytes: own + more_max, ..free }, is_final });
        }
        self.held_bytes += more;
        self.tenants.insert(tenant.into(), held + more);
        Ok(())
    }

    fn remove(&mut self, tenant: &str, bytes: u64) {
        self.held_bytes -= bytes;
        match self.tenants.get_mut(tenant) {
            Some(held) if *held > bytes => *held -= bytes,
            _ => drop(self.tenants.remove(tenant)),
        }
    }
}

impl Reservation {
    /// Gives back what it has beyond `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        let freed = self.bytes.saturating_sub(bytes);
        self.bytes -= freed;
        self.budget.0.ledger.lock().working_bytes -= freed;
        self.budget.0.changed.notify_all();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Hold {
    /// Adds `bytes` that are allocated next. Never waits for memory.
    ///
    /// # Errors
    /// The tenant would hold more than it leaves free. After one refusal, every call fails.
    pub fn grow(&self, bytes: usize) -> Result<(), Shortage> {
        let (own, refusal) = &mut *self.state.lock();
        refusal.map_or(Ok(()), Err)?;
        let total = *own + bytes as u64;
        if counted(total) > counted(*own) {
            let mut ledger = self.budget.0.ledger.lock();
            if ledger.measured.elapsed() > MEASUREMENT_AGE_MAX {
                self.budget.measure(&mut ledger);
            }
            ledger.add(&self.tenant, counted(*own), total - counted(*own)).inspect_err(|shortage| *refusal = Some(*shortage))?;
        }
        *own = total;
        Ok(())
    }

    /// Whether it has always got what it asked for.
    ///
    /// # Errors
    /// Its first refusal.
    pub fn granted(&self) -> Result<(), Shortage> {
        self.state.lock().1.map_or(Ok(()), Err)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let bytes @ 1.. = counted(self.state.get_mut().0) {
            self.budget.0.ledger.lock().remove(&self.tenant, bytes);
        }
    }
}

fn counted(bytes: u64) -> u64 {
    if bytes > UNCOUNTED_BYTES_MAX { bytes } else { 0 }
}

fn for_work(capacity: Limit) -> Limit {
    capacity.less(capacity.free_bytes / PARTS)
}

fn lower(one: Limit, other: Option<Limit>) -> Limit {
    other.filter(|other| other.free_bytes < one.free_bytes).unwrap_or(one)
}

#[cfg(test)]
mod tests {
    use bytesize::MIB;

    use super::*;

    fn budget(mib: u64) -> Budget {
        Budget::new(Some(Limit::new("the test's limit", mib * MIB)))
    }

    /// Grows by a MiB until it is refused.
    fn greedy(budget: &Budget, tenant: &str) -> (Hold, usize) {
        let hold = budget.hold(tenant);
        let mib = (0..).take_while(|_| hold.grow(1 << 20).is_ok()).count();
        (hold, mib)
    }

    #[test]
    fn work_that_can_never_fit_is_refused_with_the_limit() {
        let budget = budget(80);
        let refused = budget.reserve(71 * MIB..=71 * MIB).err().unwrap();
        let text = "not enough memory: it needs 71.0 MiB, and the test's limit of 80.0 MiB leaves it at most 70.0 MiB";
        assert_eq!((refused.is_final, refused.to_string().as_str()), (true, text));
        assert_eq!(budget.reserve(MIB..=u64::MAX).unwrap().bytes, 70 * MIB);
    }

    #[test]
    fn work_waits_for_work_in_order_of_arrival() {
        let (budget, order) = (budget(80), Mutex::new(Vec::new()));
        let mut running = budget.reserve(60 * MIB..=60 * MIB).unwrap();
        std::thread::scope(|scope| {
            for (turns, mib) in [(2, 70), (3, 1)] {
                let (budget, order) = (&budget, &order);
                scope.spawn(move || budget.reserve(mib * MIB..=mib * MIB).map(|_granted| order.lock().push(mib)).unwrap());
                while budget.0.ledger.lock().next_turn < turns {
                    std::thread::yield_now();
                }
            }
            assert!(order.lock().is_empty() && budget.hold("a").grow(10 << 20).is_ok());
            running.shrink_to(0);
        });
        assert_eq!(*order.lock(), [70, 1]);
    }

    #[test]
    fn a_tenant_holds_no_more_than_it_leaves() {
        let budget = budget(80);
        let holds = ["a", "a", "b", "c"].map(|tenant| greedy(&budget, tenant));
        let got = holds.each_ref().map(|(hold, mib)| (*mib, hold.granted().unwrap_err().is_final));
        assert_eq!(got, [(40, true), (0, false), (20, false), (10, false)]);
        assert_eq!(budget.hold("a").grow(64 << 10), Ok(()));
        assert!(!budget.reserve(MIB..=MIB).err().unwrap().is_final, "work does not wait for held memory");
        drop(holds);
        assert!(budget.0.ledger.lock().tenants.is_empty() && budget.reserve(70 * MIB..=70 * MIB).is_ok());
    }
}
