//! What of a step still matters once the last layer with a cache has written it. No other token reads what becomes of a token from there
//! on, so that is computed only for tokens that something is drawn after: of a prompt one token at most (`docs/design/engine.md`).

use super::Row;

/// The end of a step.
pub(crate) struct Tail<'a> {
    /// The last token of each row that samples, each a row of its own, in order. A row that keeps each token stays whole.
    pub(crate) rows: Vec<Row<'a>>,
    /// Which tokens of the whole step these are.
    pub(crate) tokens: Vec<usize>,
}

impl<'a> Tail<'a> {
    /// `None` where it is the whole step, as it is of one that only decodes.
    pub(crate) fn of(rows: &'a [Row]) -> Option<Self> {
        if rows.iter().all(|row| row.output_tokens() == row.tokens.len()) {
            return None;
        }
        let mut tail = Self { rows: Vec::new(), tokens: Vec::new() };
        let mut end = 0;
        for row in rows {
            end += row.tokens.len();
            tail.tokens.extend(end - row.output_tokens()..end);
            if row.keeps_each_token() {
                tail.rows.push(row.clone());
            } else if row.sample.is_some() {
                tail.rows.push(row.token(row.tokens.len() - 1));
            }
        }
        Some(tail)
    }

    /// The rows that the LM head sees of a step.
    pub(crate) fn sampled(rows: &'a [Row]) -> Vec<Row<'a>> {
        Self::of(rows).map_or_else(|| rows.to_vec(), |tail| tail.rows)
    }

    /// Leaves of `numbers`, `width` for each token of the whole step, those of this part.
    pub(crate) fn keep(&self, numbers: &mut Vec<f32>, width: usize) {
        for (to, from) in self.tokens.iter().enumerate() {
            numbers.copy_within(from * width..(from + 1) * width, to * width);
        }
        numbers.truncate(self.tokens.len() * width);
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::Slot;

    use super::*;
    use crate::backend::Sample;

    fn row(tokens: &[u32], start: u32, samples: bool) -> Row<'_> {
        Row { sample: samples.then_some(Sample::Logits), ..Row::of(tokens, start, &[Slot(3), Slot(1)]) }
    }

    #[test]
    fn only_the_ends_of_rows_that_sample_are_left() {
        let step = [row(&[1, 2, 3], 4, true), row(&[4, 5], 0, false), row(&[6], 9, true), row(&[7], 0, false)];
        let tail = Tail::of(&step).unwrap();
        let rows: Vec<_> = tail.rows.iter().map(|row| (row.tokens.to_vec(), row.start, row.table.len())).collect();
        assert_eq!((rows, &tail.tokens), (vec![(vec![3], 6, 2), (vec![6], 9, 2)], &vec![2, 5]));
        let mut numbers: Vec<f32> = (0..14).map(|n| n as f32).collect();
        tail.keep(&mut numbers, 2);
        assert_eq!(numbers, [4.0, 5.0, 10.0, 11.0]);
    }

    #[test]
    fn a_step_that_only_decodes_is_its_own_and_one_that_draws_nothing_has_none() {
        assert!(Tail::of(&[row(&[1], 0, true), row(&[2], 5, true)]).is_none());
        let step = [row(&[1, 2], 0, false)];
        let nothing = Tail::of(&step).unwrap();
        let mut numbers = vec![1.0; 2];
        nothing.keep(&mut numbers, 1);
        assert!(nothing.tokens.is_empty() && numbers.is_empty());
    }
}
