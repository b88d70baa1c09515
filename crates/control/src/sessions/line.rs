//! One tenant's active histories in their order, with running sums. Finding the first that does not fit skips whole pages of them.

use super::table::Place;

/// A page with more histories is split.
const PAGE_MAX: usize = 256;

/// What some histories need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Demand {
    pub blocks: u64,
    /// The long histories that have a turn now.
    pub growing: u64,
}

impl Demand {
    const fn plus(self, other: Self) -> Self {
        Self { blocks: self.blocks + other.blocks, growing: self.growing + other.growing }
    }
}

/// Never empty.
#[derive(Debug)]
struct Page {
    entries: Vec<(Place, Demand)>,
    sum: Demand,
}

impl Page {
    fn new(entries: Vec<(Place, Demand)>) -> Self {
        Self { sum: entries.iter().map(|(_, demand)| *demand).fold(Demand::default(), Demand::plus), entries }
    }
}

#[derive(Debug, Default)]
pub(super) struct Line {
    pages: Vec<Page>,
    len: usize,
}

impl Line {
    pub const fn len(&self) -> usize {
        self.len
    }

    pub fn insert(&mut self, place: Place, demand: Demand) {
        self.len += 1;
        let at = self.page_of(place);
        let Some(page) = self.pages.get_mut(at) else { return self.pages.push(Page::new(vec![(place, demand)])) };
        let index = page.entries.binary_search_by_key(&place, |(place, _)| *place).expect_err("a history stands in line once");
        page.entries.insert(index, (place, demand));
        page.sum = page.sum.plus(demand);

        if page.entries.len() > PAGE_MAX {
            let (front, back) = page.entries.split_at(PAGE_MAX / 2);
            let halves = [front.to_vec(), back.to_vec()].map(Page::new);
            self.pages.splice(at..=at, halves);
        }
    }

    pub fn remove(&mut self, place: Place) {
        self.len -= 1;
        let at = self.page_of(place);
        let page = &mut self.pages[at];
        let index = page.entries.binary_search_by_key(&place, |(place, _)| *place).expect("an active history stands in line");
        let (_, demand) = page.entries.remove(index);
        page.sum.blocks -= demand.blocks;
        page.sum.growing -= demand.growing;

        // Sessions end at any place, so small pages are merged.
        if page.entries.is_empty() {
            self.pages.remove(at);
        } else if let Some([before, own]) = self.pages.get(at.saturating_sub(1)..=at)
            && before.entries.len() + own.entries.len() <= PAGE_MAX / 2
        {
            let merged = Page::new([&before.entries[..], &own.entries].concat());
            self.pages.splice(at - 1..=at, [merged]);
        }
    }

    /// The first history that does not fit together with those before it. The first one with any blocks always fits.
    /// `fits` may depend on a place's priority and `is_outside`, and must hold for any demand below one for which it holds.
    pub(crate) fn first_misfit(&self, fits: impl Fn(Place, Demand) -> bool) -> Option<Place> {
        let class = |(rank, _): Place| (rank.priority, rank.is_outside);
        let mut before = Demand::default();
        for page in &self.pages {
            let first = page.entries[0].0;
            let last = page.entries[page.entries.len() - 1].0;
            if class(first) == class(last) && fits(last, before.plus(page.sum)) {
                before = before.plus(page.sum);
                continue;
            }

            for &(place, demand) in &page.entries {
                if before.blocks > 0 && !fits(place, before.plus(demand)) {
                    return Some(place);
                }
                before = before.plus(demand);
            }
        }
        None
    }

    fn page_of(&self, place: Place) -> usize {
        self.pages.partition_point(|page| page.entries[0].0 <= place).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use millrace_types::message::SessionRank;
    use millrace_types::sampling::mix;

    use super::*;

    #[test]
    fn the_first_misfit_of_48000_histories_is_that_of_a_walk_and_takes_few_steps() {
        let mut line = Line::default();
        let mut all = BTreeMap::new();
        for number in 0..72_000 {
            let rank = SessionRank { priority: (number % 2) as i32, is_outside: number % 7 == 0, began: mix(number) };
            line.insert((rank, number), Demand { blocks: 1 + number % 9, growing: number % 2 });
            all.insert((rank, number), 1 + number % 9 + number % 2);
        }
        for (place, _) in all.extract_if(.., |(rank, number), _| rank.began < u64::MAX / 3 && number % 99 > 0) {
            line.remove(place);
        }
        assert_eq!(line.len(), all.len());

        for limit in [100, 110_000, 130_000, 200_000, 1_000_000] {
            let limit_of = |(rank, _): Place| if rank.is_outside { limit * 9 / 10 } else { limit };
            let mut sum = 0;
            let walked = all.iter().find(|(place, blocks)| {
                sum += **blocks;
                sum > limit_of(**place)
            });
            let steps = Cell::new(0);
            let found = line.first_misfit(|place, demand| {
                steps.set(steps.get() + 1);
                demand.blocks + demand.growing <= limit_of(place)
            });
            assert_eq!(found, walked.map(|(place, _)| *place));
            assert!(steps.get() < 1500, "{steps:?}");
        }
    }
}
