//! What each tenant has used, by day. Gateways report sums, so the log does not grow with the request rate.
//!
//! Days come from the gateways' clocks. The newest [`DAYS_MAX`] days that have usage are kept, so a wrong clock costs at most one of them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::limits::NAME_BYTES_MAX;
use millrace_types::planted::{Bug, planted};
use rkyv::{Archive, Deserialize, Serialize};

use super::policy::DEFAULT_TENANT;
use super::{Answer, Cluster, legacy};

/// Days that are kept.
pub const DAYS_MAX: usize = 400;
/// Rows that are kept, at about 250 bytes each. The oldest days go first, and the newest day stays whole.
pub const ROWS_MAX: usize = 1 << 18;
/// Rows in one report, so that it fits into a log entry with the longest names.
pub const REPORT_ROWS_MAX: usize = 1024;
/// Quantities in one row, so that a report fits into a log entry.
const QUANTITIES_MAX: usize = 16;
/// Gateway processes whose last report is remembered.
const REPORTERS_MAX: usize = 1024;

/// Whose usage a row is. A deleted tenant's rows stay.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    pub tenant: String,
    /// Tells a tenant from deleted ones of its name. `None` in rows of older releases, and before the default tenant is created.
    pub owner: Option<Owner>,
    /// The short digest of the API key. Empty for requests without a key, and for stored KV.
    pub key: String,
    pub model: String,
    pub is_flex: bool,
}

impl Account {
    fn is_bounded(&self) -> bool {
        [&self.tenant, &self.key, &self.model].iter().all(|name| name.len() <= NAME_BYTES_MAX)
    }
}

/// Selects the rows that a tenant may read: its own, and none of a deleted tenant that had its name.
#[derive(Clone, Debug)]
pub struct OwnRows {
    tenant: String,
    owner: Option<Owner>,
    /// Whether the rows that have this name and no owner are the tenant's too.
    includes_unowned: bool,
}

impl OwnRows {
    #[must_use]
    pub fn contains(&self, account: &Account) -> bool {
        let is_own = account.owner.map_or(self.includes_unowned, |owner| Some(owner) == self.owner);
        is_own && account.tenant == self.tenant
    }
}

/// What is counted. The number of each is its position in the stored [`Amounts`], so a new one goes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    Requests,
    UncachedTokens,
    CachedTokens,
    OutputTokens,
    EngineUs,
    DiskKibSeconds,
    SharedKibSeconds,
    Refused,
    Late,
}

/// A sum for each [`Quantity`], stored as a list without its trailing zeros.
///
/// A quantity beyond the end of the list is 0. Sums that this release has no [`Quantity`] for are kept and added like the others, so
/// replicas stay equal while some know more quantities.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Amounts(Vec<u64>);

impl Amounts {
    #[must_use]
    pub fn get(&self, quantity: Quantity) -> u64 {
        self.at(quantity as usize)
    }

    pub fn add(&mut self, quantity: Quantity, amount: u64) {
        self.add_at(quantity as usize, amount);
    }

    pub fn add_all(&mut self, other: &Self) {
        self.add_sums(&other.0);
    }

    pub(super) fn from_sums(sums: &[u64]) -> Self {
        let mut amounts = Self::default();
        amounts.add_sums(sums);
        amounts
    }

    pub(super) fn at(&self, position: usize) -> u64 {
        self.0.get(position).copied().unwrap_or(0)
    }

    fn add_sums(&mut self, sums: &[u64]) {
        // From the end, so that the list grows at most once.
        for (position, amount) in sums.iter().enumerate().rev() {
            self.add_at(position, *amount);
        }
    }

    fn add_at(&mut self, position: usize, amount: u64) {
        if amount == 0 {
            return;
        }
        if position >= self.0.len() {
            self.0.resize(position + 1, 0);
        }
        self.0[position] = self.0[position].saturating_add(amount);
    }
}

/// What one gateway has counted since its last report.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// A random number of the process that counted.
    pub reporter: u128,
    /// Counts that process's reports, which it proposes in order.
    pub number: u64,
    /// Days since 1970, in UTC.
    pub day: u32,
    pub rows: Vec<(Account, Amounts)>,
}

type Day = BTreeMap<Account, Amounts>;

/// The replicated usage. A copy shares the days that do not change.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    days: BTreeMap<u32, Arc<Day>>,
    /// The number of each reporter's last report, newest first.
    reporters: Vec<(u128, u64)>,
    /// A running hash of the reports, which stands for the rows in the state's checksum.
    pub digest: u128,
    /// The tenants that existed before rows had owners.
    pub upgraded_tenants: BTreeSet<Owner>,
}

/// The ledger as it is written.
#[derive(Archive, Serialize, Deserialize, Default)]
pub(super) struct LedgerImage {
    pub days: Vec<(u32, Vec<(Account, Amounts)>)>,
    pub reporters: Vec<(u128, u64)>,
    pub digest: u128,
    pub upgraded_tenants: Vec<Owner>,
}

impl Ledger {
    pub fn image(&self) -> LedgerImage {
        let rows = |day: &Day| Vec::from_iter(day.iter().map(|(account, amounts)| (account.clone(), amounts.clone())));
        let days = self.days.iter().map(|(number, day)| (*number, rows(day))).collect();
        let upgraded_tenants = self.upgraded_tenants.iter().copied().collect();
        LedgerImage { days, reporters: self.reporters.clone(), digest: self.digest, upgraded_tenants }
    }

    pub fn restore(image: LedgerImage) -> Result<Self, &'static str> {
        let mut days = BTreeMap::new();
        for (number, rows) in image.days {
            let is_next = days.last_key_value().is_none_or(|(last, _)| *last < number);
            if !is_next || !rows.is_sorted_by(|a, b| a.0 < b.0) {
                return Err("the usage is unsorted");
            }
            days.insert(number, Arc::new(Day::from_iter(rows)));
        }
        if days.len() > DAYS_MAX || image.reporters.len() > REPORTERS_MAX {
            return Err("the usage is over a limit");
        }
        let upgraded_tenants = BTreeSet::from_iter(image.upgraded_tenants);
        Ok(Self { days, reporters: image.reporters, digest: image.digest, upgraded_tenants })
    }

    fn add(&mut self, report: &Report, archive: &[u8]) {
        let position = self.reporters.iter().position(|(reporter, _)| *reporter == report.reporter);
        let is_repeat = position.is_some_and(|at| report.number <= self.reporters[at].1);
        if is_repeat && !planted(Bug::UsageCountedTwice) {
            return;
        }
        self.reporters.retain(|(reporter, _)| *reporter != report.reporter);
        self.reporters.truncate(REPORTERS_MAX - 1);
        self.reporters.insert(0, (report.reporter, report.number));
        self.digest = self.digest.rotate_left(1) ^ xxhash_rust::xxh3::xxh3_128(archive);

        let day = Arc::make_mut(self.days.entry(report.day).or_default());
        for (account, amounts) in &report.rows {
            day.entry(account.clone()).or_default().add_all(amounts);
        }

        while self.days.len() > DAYS_MAX || self.days.len() > 1 && self.rows() > ROWS_MAX {
            self.days.pop_first();
        }
    }

    fn rows(&self) -> usize {
        self.days.values().map(|day| day.len()).sum()
    }
}

impl Cluster {
    /// Each day's rows, oldest day first. They stay readable without the state's lock.
    #[must_use]
    pub fn usage(&self) -> Vec<(u32, Arc<BTreeMap<Account, Amounts>>)> {
        self.usage.days.iter().map(|(number, day)| (*number, day.clone())).collect()
    }

    /// The rows of the tenant with this name and owner.
    #[must_use]
    pub fn own_usage(&self, tenant: &str, owner: Option<Owner>) -> OwnRows {
        let is_upgraded = owner.is_some_and(|owner| self.usage.upgraded_tenants.contains(&owner));
        // The default tenant cannot be deleted, so no other has had its name.
        let includes_unowned = tenant == DEFAULT_TENANT || is_upgraded || legacy::awaits_upgrade(self);
        OwnRows { tenant: tenant.into(), owner, includes_unowned }
    }

    /// `archive` is the report as the log stores it, for the ledger's digest.
    pub(super) fn record_usage(&mut self, report: &Report, archive: &[u8]) -> Answer {
        let is_bounded = |(account, amounts): &(Account, Amounts)| account.is_bounded() && amounts.0.len() <= QUANTITIES_MAX;
        if report.rows.len() > REPORT_ROWS_MAX || !report.rows.iter().all(is_bounded) {
            return Answer::Refused("the usage report is over a limit".into());
        }
        self.usage.add(report, archive);
        Answer::Done
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::vec;

    use super::*;
    use crate::cluster::Entry;

    fn report(reporter: u128, number: u64, day: u32, tenants: usize) -> Entry {
        let mut amounts = Amounts::default();
        amounts.add(Quantity::Requests, 1);
        let row = |tenant| (Account { tenant: format!("t{number}-{tenant}"), ..Account::default() }, amounts.clone());
        Entry::Usage(Report { reporter, number, day, rows: (0..tenants).map(row).collect() })
    }

    fn apply(cluster: &mut Cluster, entry: &Entry) {
        assert_eq!(cluster.apply_entry(cluster.applied() + 1, entry), Answer::Done);
    }

    fn requests_by_day(cluster: &Cluster) -> Vec<(u32, u64)> {
        let requests = |day: &Day| day.values().map(|amounts| amounts.get(Quantity::Requests)).sum();
        cluster.usage().iter().map(|(number, day)| (*number, requests(day))).collect()
    }

    #[test]
    fn a_repeat_counts_once_also_after_a_snapshot() {
        let mut cluster = Cluster::new();
        for entry in [report(1, 1, 7, 1), report(2, 1, 7, 1), report(1, 1, 7, 1), report(1, 2, 8, 1)] {
            apply(&mut cluster, &entry);
        }
        let mut restored = Cluster::restore(&cluster.snapshot()).unwrap();
        assert_eq!(restored.checksum(), cluster.checksum());

        apply(&mut restored, &report(1, 1, 7, 1));
        apply(&mut restored, &report(1, 2, 8, 1));
        assert_eq!(requests_by_day(&restored), vec![(7, 2), (8, 1)]);
    }

    #[test]
    fn lists_with_fewer_or_more_quantities_are_read_and_kept() {
        let stored = |number, sums: Vec<u64>| {
            let rows = vec![(Account::default(), Amounts(sums))];
            Entry::decode(&Entry::Usage(Report { reporter: 1, number, day: 7, rows }).encode()).unwrap()
        };
        let sums = |cluster: &Cluster| Cluster::restore(&cluster.snapshot()).unwrap().usage()[0].1[&Account::default()].clone();

        let mut cluster = Cluster::new();
        apply(&mut cluster, &stored(1, vec![1, 20]));
        assert_eq!(sums(&cluster).get(Quantity::UncachedTokens), 20);
        assert_eq!(sums(&cluster).get(Quantity::SharedKibSeconds), 0);

        apply(&mut cluster, &stored(2, vec![1, 2, 3, 4, 5, 6, 7, 8, 9, 0]));
        assert_eq!(sums(&cluster).get(Quantity::SharedKibSeconds), 7);
        assert_eq!(sums(&cluster), Amounts(vec![2, 22, 3, 4, 5, 6, 7, 8, 9]));

        let too_many = stored(3, vec![1; QUANTITIES_MAX + 1]);
        assert!(matches!(cluster.apply_entry(3, &too_many), Answer::Refused(_)));
    }

    #[test]
    fn a_wrong_clock_costs_one_day() {
        let mut cluster = Cluster::new();
        for day in 1..=DAYS_MAX as u32 {
            apply(&mut cluster, &report(1, day.into(), day, 1));
        }
        apply(&mut cluster, &report(2, 1, 50_000, 1));
        let days = requests_by_day(&cluster);
        assert_eq!((days.len(), days[0].0), (DAYS_MAX, 2));
    }

    #[test]
    fn the_oldest_days_make_room_for_rows() {
        let mut cluster = Cluster::new();
        let reports = (ROWS_MAX / REPORT_ROWS_MAX) as u32;
        for number in 0..=reports {
            apply(&mut cluster, &report(1, u64::from(number) + 1, number / 100, REPORT_ROWS_MAX));
        }
        assert_eq!(Vec::from_iter(cluster.usage().iter().map(|(day, _)| *day)), [1, 2]);
    }

    #[test]
    fn the_largest_report_fits_into_a_log_entry() {
        let name = "x".repeat(NAME_BYTES_MAX);
        let account = Account { tenant: name.clone(), owner: Some(Owner(1)), key: name.clone(), model: name, is_flex: false };
        let rows = vec![(account, Amounts(vec![1; QUANTITIES_MAX])); REPORT_ROWS_MAX];
        assert!(Entry::Usage(Report { rows, ..Report::default() }).encode().len() < 1 << 20);
    }
}
