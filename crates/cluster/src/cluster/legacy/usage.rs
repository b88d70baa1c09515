//! Usage without owners and with exactly seven quantities, as entry kind 32 and snapshot format 10 store it.

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use crate::cluster::usage::{self as current, Amounts};

type Rows = Vec<(Account, [u64; 7])>;

#[derive(Archive, Serialize, Deserialize)]
struct Account {
    tenant: String,
    key: String,
    model: String,
    is_flex: bool,
}

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Report {
    reporter: u128,
    number: u64,
    day: u32,
    rows: Rows,
}

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct LedgerImage {
    days: Vec<(u32, Rows)>,
    reporters: Vec<(u128, u64)>,
    digest: u128,
}

impl Report {
    pub(super) fn convert(self) -> current::Report {
        current::Report { reporter: self.reporter, number: self.number, day: self.day, rows: convert_rows(self.rows) }
    }

    /// The inverse of [`Self::convert`].
    pub(super) fn of(report: &current::Report) -> Self {
        let mut rows = Rows::new();
        for (account, amounts) in &report.rows {
            let current::Account { tenant, key, model, is_flex, .. } = account.clone();
            let sums = core::array::from_fn(|position| amounts.at(position));
            rows.push((Account { tenant, key, model, is_flex }, sums));
        }
        Self { reporter: report.reporter, number: report.number, day: report.day, rows }
    }
}

impl LedgerImage {
    pub(super) fn convert(self) -> current::LedgerImage {
        let days = self.days.into_iter().map(|(day, rows)| (day, convert_rows(rows))).collect();
        current::LedgerImage { days, reporters: self.reporters, digest: self.digest, upgraded_tenants: Vec::new() }
    }
}

fn convert_rows(rows: Rows) -> Vec<(current::Account, Amounts)> {
    let mut converted = Vec::with_capacity(rows.len());
    for (Account { tenant, key, model, is_flex }, sums) in rows {
        converted.push((current::Account { tenant, owner: None, key, model, is_flex }, Amounts::from_sums(&sums)));
    }
    converted
}
