//! The KV transfers of a run. They begin during prefill and end after the first token, so the TTFT breakdown does not show them.

use bytesize::ByteSize;
use serde::Serialize;

use crate::figures::{Dist, PERCENTILES};
use crate::record::{Record, ServerTimes};
use crate::report::text::{cells, percent};
use crate::summary::About;

/// The figures under `kv_transfers` in `result.json`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Transfers {
    /// The completed requests for which the server gave its times.
    requests: usize,
    /// Those whose KV went from a prefill node to a decode node, and their share.
    disaggregated: usize,
    disaggregated_share: f64,
    bytes: u64,
    /// Of each disaggregated request: its whole transfer, and the part that prefill did not hide.
    transfer_ms: Option<Dist>,
    exposed_ms: Option<Dist>,
}

impl Transfers {
    /// Of the records that count. `None` if the server does not give its times.
    pub(crate) fn new(about: &About, records: &[Record]) -> Option<Self> {
        let completed = records.iter().filter(|record| about.counts(record) && record.ok());
        let reported: Vec<&ServerTimes> = completed.filter_map(|record| record.server.as_ref()).collect();
        if reported.is_empty() {
            return None;
        }

        let moved: Vec<&ServerTimes> = reported.iter().copied().filter(|times| times.moved_bytes > 0).collect();
        let millis = |us: fn(&ServerTimes) -> u64| Dist::of(moved.iter().map(|times| us(times) as f64 / 1e3));
        Some(Self {
            requests: reported.len(),
            disaggregated: moved.len(),
            disaggregated_share: moved.len() as f64 / reported.len() as f64,
            bytes: moved.iter().map(|times| times.moved_bytes).sum(),
            transfer_ms: millis(|times| times.transfer_us),
            exposed_ms: millis(|times| times.exposed_us),
        })
    }

    /// For the terminal.
    pub(crate) fn text(&self) -> String {
        let line = |row: &Vec<String>| {
            let figures: String = row[1..].iter().map(|cell| format!("{cell:>10}")).collect();
            format!("{:<22}{figures}\n", row[0])
        };
        let mut rows = self.rows();
        if !rows.is_empty() {
            rows.insert(0, head().into_iter().map(String::from).collect());
        }
        format!("{}{}\n", rows.iter().map(line).collect::<String>(), self.headline())
    }

    /// The same as a card of a page.
    pub(crate) fn html(&self) -> String {
        let mut out = String::new();
        crate::report::html::table(&mut out, &format!("KV transfer: {}", self.headline()), &head(), &self.rows());
        out
    }

    /// A figure for the top of the page, and its caption.
    pub(crate) fn tile(&self) -> (String, String) {
        (percent(self.disaggregated_share), format!("of requests disaggregated; {} moved", ByteSize(self.bytes)))
    }

    fn headline(&self) -> String {
        let Self { requests, disaggregated, .. } = self;
        let (share, bytes) = (percent(self.disaggregated_share), ByteSize(self.bytes));
        format!("{disaggregated} of {requests} requests disaggregated ({share}); {bytes} of KV moved")
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |(title, times): (&str, Option<Dist>)| Some([vec![title.to_owned()], cells(&times?)].concat());
        [("KV transfer", self.transfer_ms), ("not hidden by prefill", self.exposed_ms)].into_iter().filter_map(row).collect()
    }
}

fn head() -> Vec<&'static str> {
    ["milliseconds", "n", "mean"].into_iter().chain(PERCENTILES.map(|(name, _)| name)).chain(["max"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Outcome;
    use crate::summary::tests::known;

    #[test]
    fn only_completed_requests_that_moved_kv_count_as_disaggregated() {
        let (about, _, mut records) = known(10);
        let without = Transfers::new(&about, &records).unwrap();
        assert_eq!(without.text(), "0 of 10 requests disaggregated (0.0 %); 0 B of KV moved\n");

        // The first is in the warm-up, and the second fails.
        for (record, exposed_us) in records.iter_mut().zip([9000, 9000, 1000, 3000]) {
            let times = record.server.as_mut().unwrap();
            (times.moved_bytes, times.transfer_us, times.exposed_us) = (1 << 20, 50_000, exposed_us);
        }
        records[1].outcome = Outcome::Closed;
        let about = About { warm_up_s: 0.05, ..about };
        let transfers = Transfers::new(&about, &records).unwrap();
        assert_eq!(transfers.headline(), "2 of 8 requests disaggregated (25.0 %); 2.0 MiB of KV moved");
        assert_eq!([transfers.transfer_ms, transfers.exposed_ms].map(|times| times.unwrap().mean), [50.0, 2.0]);

        for record in &mut records {
            record.server = None;
        }
        assert_eq!(Transfers::new(&about, &records), None);
    }
}
