//! What the tests of attention share: shapes, and cells of random numbers.

use std::ops::Range;
use std::sync::Arc;

use millrace_kernels::KvSlab;
use millrace_simd::attention::DecodeShape;
use millrace_simd::element::Element;

/// Numbers in [-1, 1) from a counter.
pub struct Noise(pub u64);

impl Noise {
    fn next(&mut self) -> f32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 40) as f32) / (1u64 << 23) as f32 - 1.0
    }

    pub fn vector(&mut self, len: usize, scale: f32) -> Vec<f32> {
        (0..len).map(|_| self.next() * scale).collect()
    }
}

pub fn shape(heads: usize, kv_heads: usize, head_dim: usize, block_tokens: usize, element: Element) -> DecodeShape {
    DecodeShape { heads, kv_heads, head_dim, latent: None, block_tokens, element, scale: 1.0 / (head_dim as f32).sqrt() }
}

/// Cells of a context; what is outside of it is poison.
pub fn slab(shape: &DecodeShape, context: Range<usize>, noise: &mut Noise) -> Arc<KvSlab> {
    let blocks = context.end.div_ceil(shape.block_tokens);
    let slab = KvSlab::new(shape.cell_bytes(), 1, blocks).unwrap();
    for slot in 0..blocks {
        for (index, place) in slab.write(slot, 0).chunks_exact_mut(shape.vector_bytes()).enumerate() {
            let seen = context.contains(&(slot * shape.block_tokens + index % shape.block_tokens));
            let numbers = if seen { noise.vector(shape.head_dim, 2.0) } else { vec![f32::NAN; shape.head_dim] };
            shape.element.write(&numbers, place);
        }
    }
    slab
}
