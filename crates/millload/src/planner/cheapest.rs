//! Finds a family's cheapest layout that meets the SLO at a given load. It assumes that more nodes never hurt.
//!
//! A run that fails ends early, so the search prefers runs that are likely to fail.

use anyhow::Result;
use millrace_simulator::Pool;
use millrace_types::limits::NODES_MAX;

use super::bracket::Bracket;
use super::layouts::{Family, Mode, Search, Trial};

/// Before more splits than this are run, one layout that contains them all is tried.
const SPLITS_MAX: usize = 8;
/// Two prices within this factor are equal.
const SAME_PRICE: f64 = 1.0 - 1e-6;

/// The numbers of prefill nodes and of decode nodes.
type Split = (u32, u32);

pub struct Cheapest<'a> {
    search: &'a Search<'a>,
    family: Family,
    devices_max: u32,
    price_max: f64,
    /// The price without nodes, and what a prefill node and a decode node add.
    prices: [f64; 3],
    trials: Vec<Trial>,
    best: Option<Trial>,
}

const fn split_of(trial: &Trial) -> Split {
    (trial.layout.prefill.replicas, trial.layout.decode.replicas)
}

impl<'a> Cheapest<'a> {
    /// `None` if no layout within `devices_max` and `price_max` meets the SLO.
    pub fn find(search: &'a Search<'a>, family: Family, devices_max: u32, price_max: f64) -> Result<Option<Trial>> {
        let [empty, prefill, decode] =
            [(0, 0), (1, 0), (0, 1)].map(|(prefill, decode)| search.price(&family.with(prefill, decode)));
        let prices = [empty, prefill - empty, decode - empty];
        let mut cheapest = Self { search, family, devices_max, price_max, prices, trials: Vec::new(), best: None };
        match family.mode {
            Mode::Aggregated => cheapest.fewest(|nodes| (0, nodes))?,
            Mode::Elastic if !family.is_mixed() => cheapest.fewest(|nodes| (nodes / 3, nodes - nodes / 3))?,
            Mode::Elastic | Mode::Disaggregated | Mode::Pinned => cheapest.two_pools()?,
        }
        Ok(cheapest.best)
    }

    fn price(&self, (prefill, decode): Split) -> f64 {
        self.prices[0] + self.prices[1] * f64::from(prefill) + self.prices[2] * f64::from(decode)
    }

    /// Whether a split is within the limits, and better than the best so far. At an equal price, fewer GPUs are better.
    fn is_allowed(&self, split: Split) -> bool {
        let (layout, price) = (self.family.with(split.0, split.1), self.price(split));
        let fits = |pool: Pool| pool.nodes() as usize <= NODES_MAX / 2;
        let beats = |best: &Trial| {
            let best_price = self.price(split_of(best));
            price < best_price * SAME_PRICE || price * SAME_PRICE <= best_price && layout.devices() < best.layout.devices()
        };
        let is_within = layout.devices() <= self.devices_max && price <= self.price_max;
        is_within && fits(layout.prefill) && fits(layout.decode) && self.best.as_ref().is_none_or(beats)
    }

    /// The largest number whose split is allowed, or 0.
    fn most(&self, split: impl Fn(u32) -> Split) -> u32 {
        (1..).take_while(|nodes| self.is_allowed(split(*nodes))).last().unwrap_or(0)
    }

    /// Whether a split meets the SLO. It runs only if no earlier run decides that.
    fn passes(&mut self, split: Split) -> Result<bool> {
        let contains = |outer: Split, inner: Split| outer.0 >= inner.0 && outer.1 >= inner.1;
        let is_wanted = self.is_allowed(split);
        for trial in &self.trials {
            match trial.summary {
                None if contains(split_of(trial), split) => return Ok(false),
                Some(_) if contains(split, split_of(trial)) && !is_wanted => return Ok(true),
                _ => {}
            }
        }

        let trial = self.search.run(self.family.with(split.0, split.1), self.search.workload.speed)?;
        let passes = trial.summary.is_some();
        if passes && is_wanted {
            self.best = Some(trial.clone());
        }
        self.trials.push(trial);
        Ok(passes)
    }

    /// Searches splits that grow with one number. With a price to beat, the largest is run first, since it will probably fail.
    /// Otherwise the search counts up, because small clusters fail fast.
    fn fewest(&mut self, split: impl Fn(u32) -> Split) -> Result<()> {
        let most = self.most(&split);
        let has_rival = self.price_max.is_finite() || self.best.is_some();
        let first = if has_rival { most.into() } else { 1 };
        Bracket { range: 1..=most.into(), first, stride: 2.0, resolution: 1.0 }.search(|nodes| self.passes(split(nodes as u32)))
    }

    /// Shrinks each pool of a layout that passes, and then looks for another that costs less.
    fn two_pools(&mut self) -> Result<()> {
        // Many splits of many sizes have one price, and a tie is not worth their runs.
        self.price_max *= SAME_PRICE;
        if self.price_max.is_infinite() {
            self.fewest(|nodes| (nodes, nodes))?;
        }
        loop {
            if let Some((_, decode)) = self.best.as_ref().map(split_of) {
                self.fewest(|nodes| (nodes, decode))?;
            }
            if let Some((prefill, _)) = self.best.as_ref().map(split_of) {
                self.fewest(|nodes| (prefill, nodes))?;
            }
            if !self.any_passes(&self.largest_splits())? {
                return Ok(());
            }
        }
    }

    /// The allowed splits to which no node can be added, by their prefill nodes. If they all fail, every allowed split does.
    fn largest_splits(&self) -> Vec<Split> {
        let filled = (1..=self.most(|prefill| (prefill, 1))).map(|prefill| (prefill, self.most(|decode| (prefill, decode))));
        filled.filter(|(prefill, decode)| !self.is_allowed((prefill + 1, *decode))).collect()
    }

    fn any_passes(&mut self, splits: &[Split]) -> Result<bool> {
        if splits.len() > SPLITS_MAX {
            let outer = (splits[splits.len() - 1].0, splits[0].1);
            let (fewer, more) = splits.split_at(splits.len() / 2);
            return Ok(self.passes(outer)? && (self.any_passes(fewer)? || self.any_passes(more)?));
        }
        for split in splits {
            if self.passes(*split)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
