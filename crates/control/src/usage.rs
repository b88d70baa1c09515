//! A gateway's usage on its way into the log (`millrace_cluster::cluster::usage`).
//!
//! Sums are sealed into numbered reports, which are proposed in order until the log has answered. A sealed report never changes, so
//! it can be proposed again after a timeout or a restart, and still counts once.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use millrace_cluster::cluster::usage::{Account, Amounts, DAYS_MAX, Quantity, REPORT_ROWS_MAX, Report};
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::identity::Owner;

use crate::gateway::Gateway;

/// How often a gateway reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// How often it saves [`Outbox::unreported`]. With the time of the write, a killed gateway loses at most a second.
pub const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// The usage that the log does not have yet.
#[derive(Clone, Debug)]
pub struct Outbox {
    reporter: u128,
    last_number: u64,
    sealed: VecDeque<Report>,
    /// By day. These sums grow while a sealed report waits, so an outage adds no reports.
    open: BTreeMap<u32, BTreeMap<Account, Amounts>>,
}

impl Outbox {
    /// `reporter` is a random number, and `saved` is what [`Self::unreported`] gave in an earlier process.
    pub fn new(reporter: u128, saved: Vec<Report>) -> Self {
        Self { reporter, last_number: 0, sealed: saved.into(), open: BTreeMap::new() }
    }

    pub fn add(&mut self, day: u32, account: Account, amounts: &Amounts) {
        if *amounts != Amounts::default() {
            self.open.entry(day).or_default().entry(account).or_default().add_all(amounts);
        }
        if self.open.len() > DAYS_MAX {
            self.open.pop_first();
        }
    }

    /// The report to propose, until [`Self::committed`].
    pub fn next_report(&mut self) -> Option<Report> {
        if self.sealed.is_empty() {
            self.seal();
        }
        self.sealed.front().cloned()
    }

    /// The log has answered the last [`Self::next_report`].
    pub fn committed(&mut self) {
        self.sealed.pop_front();
    }

    /// All reports that the log may lack, for the next process.
    ///
    /// The open sums get the numbers that their reports will have. So if this process goes on to report them, and is killed before it
    /// saves again, the log takes the saved ones for repeats.
    pub fn unreported(&self) -> Vec<Report> {
        let mut copy = self.clone();
        copy.seal();
        copy.sealed.into()
    }

    fn seal(&mut self) {
        for (day, rows) in std::mem::take(&mut self.open) {
            for rows in Vec::from_iter(rows).chunks(REPORT_ROWS_MAX) {
                self.last_number += 1;
                self.sealed.push_back(Report { reporter: self.reporter, number: self.last_number, day, rows: rows.to_vec() });
            }
        }
    }
}

/// Turns the nodes' stored KV into byte-seconds. Every gateway hears the same nodes, so only the leader counts.
#[derive(Debug, Default)]
pub struct StorageMeter {
    /// Since when this replica has led without a count.
    since: Option<Instant>,
}

impl StorageMeter {
    /// The rows for the time since the last call. Takes the state's lock. O(nodes x tenants with stored KV).
    pub fn count(&mut self, now: Instant, gateway: &Gateway, is_leader: bool) -> Vec<(Account, Amounts)> {
        let since = std::mem::replace(&mut self.since, is_leader.then_some(now));
        let Some(since) = since.filter(|_| is_leader) else { return Vec::new() };
        // A replica that has stood still for longer may not have led meanwhile.
        let elapsed = now.saturating_duration_since(since).min(2 * REPORT_INTERVAL);
        let kib_seconds = |bytes: u64| (bytes as f64 / 1024.0 * elapsed.as_secs_f64()).round() as u64;

        let cluster = gateway.cluster.read();
        let stored = stored_bytes(gateway, &cluster);
        if stored.is_empty() {
            return Vec::new();
        }
        let names = BTreeMap::from_iter(cluster.policy().tenants().map(|(name, tenant)| (tenant.key.owner(), name)));
        let row = |((owner, model), bytes): ((Owner, String), StoredBytes)| {
            let mut amounts = Amounts::default();
            amounts.add(Quantity::DiskKibSeconds, kib_seconds(bytes.disk));
            amounts.add(Quantity::SharedKibSeconds, kib_seconds(bytes.shared));
            let tenant = names.get(&owner)?.to_string();
            Some((Account { tenant, owner: Some(owner), model, ..Account::default() }, amounts))
        };
        stored.into_iter().filter_map(row).collect()
    }
}

#[derive(Clone, Copy, Default)]
struct StoredBytes {
    disk: u64,
    shared: u64,
}

/// By tenant and model. A sweep counts all models of shared storage together, so those rows have no model.
fn stored_bytes(gateway: &Gateway, cluster: &Cluster) -> BTreeMap<(Owner, String), StoredBytes> {
    let members: Vec<&Node> = cluster.nodes().filter(|node| node.state.alive()).collect();
    let mut sums = BTreeMap::<(Owner, String), StoredBytes>::new();
    gateway.nodes.each_details(&members, |node, details| {
        let model = gateway.models.of_node(&node.model).map_or(node.model.name.as_str(), |served| served.name());
        for stored in &details.stored_kv {
            let own = sums.entry((stored.owner, model.to_owned())).or_default();
            own.disk = own.disk.saturating_add(stored.disk_bytes);
            // All nodes see the same shared files.
            let common = sums.entry((stored.owner, String::new())).or_default();
            common.shared = common.shared.max(stored.shared_bytes);
        }
    });
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_adds_no_report_and_changes_none() {
        let mut one = Amounts::default();
        one.add(Quantity::Requests, 1);
        let mut outbox = Outbox::new(7, Vec::new());
        outbox.add(1, Account::default(), &Amounts::default());
        assert_eq!(outbox.next_report(), None, "an idle gateway writes nothing");

        outbox.add(1, Account::default(), &one);
        let first = outbox.next_report();
        for _ in 0..1000 {
            outbox.add(1, Account::default(), &one);
            assert_eq!(outbox.next_report(), first);
        }

        let saved = outbox.unreported();
        let requests = |report: &Report| (report.number, report.rows[0].1.get(Quantity::Requests));
        assert_eq!(Vec::from_iter(saved.iter().map(requests)), [(1, 1), (2, 1000)]);
        assert_eq!(Outbox::new(8, saved).next_report(), first);
    }

    #[test]
    fn saved_sums_count_once_whether_or_not_the_killed_process_has_reported_them() {
        let mut one = Amounts::default();
        one.add(Quantity::Requests, 1);
        for (has_reported, expected) in [(false, 1), (true, 2)] {
            let mut killed = Outbox::new(7, Vec::new());
            killed.add(1, Account::default(), &one);
            let saved = killed.unreported();
            killed.add(1, Account::default(), &one);

            let reported = killed.next_report().filter(|_| has_reported);
            let mut cluster = Cluster::new();
            for report in reported.into_iter().chain(saved) {
                cluster.apply_entry(cluster.applied() + 1, &millrace_cluster::cluster::Entry::Usage(report));
            }
            assert_eq!(cluster.usage()[0].1[&Account::default()].get(Quantity::Requests), expected);
        }
    }
}
