//! Cascade attention gives every row the bits of the paged kernel, with every instruction set.

use std::ops::Range;

use millrace_simd::attention::{AttentionError, DecodeShape, RowPart};
use millrace_simd::attention::{HeadRange, Heads, SharedPart, paged_part_of_heads, shared_part};
use millrace_simd::element::Element;
use millrace_simd::isa::Isa;

use crate::support::{Noise, shape, slab};

/// `rows` rows over `context`, in cells of `whole`.
fn check(whole: &DecodeShape, kv_heads: Range<usize>, softcap: Option<f32>, (rows, context): (usize, Range<usize>)) {
    let mut noise = Noise(rows as u64);
    let slab = slab(whole, context.clone(), &mut noise);
    let shape = DecodeShape { heads: whole.heads / whole.kv_heads * kv_heads.len(), kv_heads: kv_heads.len(), ..*whole };
    let heads = Heads::new(&shape, HeadRange::new(kv_heads, whole.kv_heads), softcap);
    let cells: Vec<_> = (0..slab.slots()).map(|slot| slab.read(slot, 0)).collect();
    let ahead: Vec<_> = (0..slab.slots()).map(|slot| slab.place(slot, 0)).collect();
    let queries: Vec<_> = (0..rows).map(|_| noise.vector(shape.heads * shape.head_dim, 3.0)).collect();
    // The last is the portable one where the machine lacks it.
    for isa in Isa::available().into_iter().chain([Isa::Amx]) {
        let mut got = vec![f32::NAN; rows * shape.part_numbers()];
        let mut sums: Vec<_> = queries.iter().map(Vec::as_slice).zip(got.chunks_mut(shape.part_numbers())).collect();
        shared_part(isa, heads, &SharedPart::new(&cells, context.clone(), &ahead), &mut sums).unwrap();
        for (row, (query, got)) in sums.iter().enumerate() {
            let mut want = vec![f32::NAN; shape.part_numbers()];
            let part = RowPart { query, cells: &cells, context: context.clone(), ahead: &[] };
            paged_part_of_heads(isa, heads, &part, &mut want).unwrap();
            let same = got.iter().zip(&want).all(|(got, want)| want.is_finite() && got.to_bits() == want.to_bits());
            assert!(same, "{isa:?} {shape:?} {softcap:?} {context:?}: row {row} of {rows}");
        }
    }
}

#[test]
fn rows_keep_their_bits() {
    for element in [Element::F32, Element::Bf16, Element::Int8] {
        let shapes = [(9, 3, 64, 16), (2, 2, 128, 32), (8, 2, 48, 16), (7, 1, 32, 128), (6, 2, 24, 16), (6, 2, 32, 8)];
        for (heads, kv_heads, head_dim, block) in shapes {
            let shape = shape(heads, kv_heads, head_dim, block, element);
            for rows in [1, 2, 3, 5, 6, 7, 16] {
                check(&shape, 0..kv_heads, None, (rows, 0..block.max(64)));
            }
            check(&shape, 1.min(kv_heads - 1)..kv_heads, Some(4.0), (9, 0..192));
            for window in [16..80, 5..69, 0..63] {
                check(&shape, 0..kv_heads, None, (6, window));
            }
        }
        for (head_dim, values) in [(96, 64), (48, 32)] {
            check(&DecodeShape { latent: Some(values), ..shape(5, 1, head_dim, 16, element) }, 0..1, None, (3, 0..128));
        }
    }
}

#[test]
fn a_row_of_the_wrong_size_is_refused() {
    let shape = shape(8, 2, 32, 64, Element::Bf16);
    let slab = slab(&shape, 0..64, &mut Noise(1));
    let (cells, query, expected) = ([slab.read(0, 0)], vec![0.0; 8 * 32], shape.part_numbers());
    let (mut whole, mut short) = (vec![0.0; expected], vec![0.0; expected - 1]);
    let (heads, part) = (Heads::new(&shape, HeadRange::all(&shape), None), SharedPart::new(&cells, 0..64, &[]));
    let refused = shared_part(Isa::best(), heads, &part, &mut [(&query, &mut whole), (&query, &mut short)]);
    assert_eq!(refused, Err(AttentionError::Query { got: expected - 1, expected }));
}
