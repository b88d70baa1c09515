//! What images change about a row: its rotary positions, and which positions its tokens attend to.

use millrace_types::message::ImagePositions;

use super::Row;

impl<'a> Row<'a> {
    /// The position by which rotary pair `pair` of the token at `position` turns.
    pub(crate) fn rope_position(&self, position: u32, pair: usize) -> u32 {
        self.images.map_or(position, |images| images.rope_position(position, pair))
    }

    /// Whether any of its rotary positions may differ from the token's own.
    pub(crate) fn has_multi_axis_rope(&self) -> bool {
        self.images.is_some_and(|images| matches!(images.positions, ImagePositions::MultiAxis(_)))
    }

    /// Whether all its tokens attend up to its end. It is then one piece of [`Self::split_at_images`].
    pub(crate) fn is_bidirectional(&self) -> bool {
        self.bidirectional_spans().any(|span| span.contains(&self.start))
    }

    /// Makes each image whose tokens attend to later ones a row of its own. A layer stores the KV of all rows before any attends, so
    /// nothing else changes.
    pub(crate) fn split_at_images(self) -> impl Iterator<Item = Row<'a>> {
        let inside = |position: &u32| self.start < *position && *position < self.end();
        let mut cuts: Vec<u32> = self.bidirectional_spans().flat_map(|span| [span.start, span.end]).filter(inside).collect();
        cuts.dedup();
        let mut last = self;
        let cut = |position: u32| {
            let (tokens, rest) = last.tokens.split_at((position - last.start) as usize);
            let piece = Row { tokens, sample: last.sample.filter(|_| last.keeps_each_token()), ..last.clone() };
            (last.tokens, last.start) = (rest, position);
            piece
        };
        let pieces: Vec<Row<'a>> = cuts.into_iter().map(cut).collect();
        pieces.into_iter().chain([last])
    }

    fn bidirectional_spans(&self) -> impl Iterator<Item = std::ops::Range<u32>> + use<'a> {
        let images = self.images.filter(|images| images.positions == ImagePositions::Bidirectional);
        images.into_iter().flat_map(|images| &images.spans).map(|span| span.positions())
    }
}
