//! Puts the embeddings of images into a pass's hidden states. Passes without image tokens are not touched.

use tch::{Kind, Tensor};

use crate::backend::{Backend, Row};
use crate::{ModelError, tensors};

/// Before layer `level`: level 0 replaces the embeddings of image tokens, and a later one is added to their hidden states.
pub(super) fn apply<B: Backend>(backend: &mut B, pass: &mut B::Pass<'_>, rows: &[Row], level: usize) -> Result<(), ModelError> {
    let (mut hidden, mut first): (Option<Tensor>, usize) = (None, 0);
    for row in rows {
        let spans = row.images.iter().flat_map(|images| &images.spans).filter(|span| level < usize::from(span.embeddings.levels));
        for (span, (positions, bytes)) in spans.filter_map(|span| Some((span, span.within(&(row.start..row.end()))?))) {
            let all = hidden.take().map_or_else(|| backend.hidden(pass), Ok)?;
            let (tokens, width, size) = (positions.len() as i64, span.embeddings.hidden, span.embeddings.element_bytes);
            let level_bytes = width as usize * usize::from(size);
            let own = bytes.chunks_exact(span.embeddings.token_bytes()).map(|token| &token[level * level_bytes..][..level_bytes]);
            let kind = if size == 4 { Kind::Float } else { Kind::BFloat16 };
            let own = tensors::from_bytes(&own.collect::<Vec<_>>().concat(), &[tokens, width.into()], kind, all.device())?;
            let mut place = all.f_narrow(0, (first + (positions.start - row.start) as usize) as i64, tokens)?;
            if level == 0 {
                place.f_copy_(&own)?
            } else {
                drop(place.f_add_(&own)?)
            }
            hidden = Some(all);
        }
        first += row.tokens.len();
    }
    hidden.map_or(Ok(()), |hidden| backend.set_hidden(pass, hidden))
}
