//! A few layers of a model as a model of their own, on which a node tries its GPU before it loads the rest.

use std::mem::discriminant;

use super::{Layer, ModelSpec, Parallel};

impl ModelSpec {
    /// One layer of each kind that this model or rank has, for a single rank, with the first `vocab_max` tokens.
    ///
    /// The first layer comes again at the end, because a model's last layer computes only the tokens that are sampled.
    #[must_use]
    pub fn excerpt(&self, vocab_max: usize) -> Self {
        self.excerpt_by(vocab_max, |_| ())
    }

    /// As [`Self::excerpt`], where layers are also of different kinds if `key` says so.
    #[must_use]
    pub fn excerpt_by<K: PartialEq>(&self, vocab_max: usize, key: impl Fn(&Layer) -> K) -> Self {
        let kind = |layer: &Layer| {
            let parts = (discriminant(&layer.mixer), discriminant(&layer.mlp));
            (parts, layer.window, layer.rope, layer.caches.clone(), layer.kv_from.is_some(), key(layer))
        };
        let mut layers: Vec<Layer> = Vec::new();
        for (index, layer) in self.layers.iter().enumerate() {
            if layers.iter().all(|taken| kind(taken) != kind(layer)) {
                let source = kind(&self.layers[self.kv_source(index)]);
                let kv_from = layer.kv_from.and_then(|_| layers.iter().position(|taken| kind(taken) == source));
                layers.push(Layer { kv_from, ..layer.clone() });
            }
        }
        layers.iter_mut().flat_map(|layer| &mut layer.ngrams).for_each(|ngrams| ngrams.shrink());
        layers.extend(layers.first().cloned());
        let mut excerpt = Self { layers, vocab_size: self.vocab_size.min(vocab_max), ..self.clone() };
        let is_recurrent = |index: &usize| excerpt.layers[*index].is_recurrent();
        excerpt.placement.recurrent_layers = (0..excerpt.layers.len()).filter(is_recurrent).collect();
        (excerpt.placement.rank, excerpt.placement.model_caches) = (Parallel::SINGLE.rank(0), None);
        (excerpt.placement.first_layer, excerpt.placement.model_layers) = (0, excerpt.layers.len());
        excerpt.head.iter_mut().chain([&mut excerpt.embedding]).for_each(|table| *table = table.first_rows(vocab_max));
        excerpt
    }
}
