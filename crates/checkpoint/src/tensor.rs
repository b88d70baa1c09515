//! One tensor: its type, its shape, its bytes, and how they become numbers.
//!
//! The block formats are those of ggml (`ggml-common.h`, `dequantize_row_q*` in `ggml-quants.c`): the numbers of a block share
//! scales, and a row is a whole number of blocks. All bytes are little-endian; none is assumed to be aligned.

use crate::{TensorBytes, codebook};
use half::{bf16, f16};
use millrace_ggml::{GgmlType, K_BLOCK, QUANT_BLOCK};

/// Numbers that [`TensorView::pieces`] decodes at a time: whole blocks of any type.
const PIECE_NUMBERS: usize = 32_768;

/// A tensor in the order of its canonical Hugging Face name: row-major, the last side of `shape` contiguous.
#[derive(Debug, Clone)]
pub struct TensorView<'a> {
    /// How `bytes` are to be read.
    pub dtype: GgmlType,
    /// Sides, outermost first: a projection is `[out, in]`.
    pub shape: Vec<usize>,
    /// Exactly `dtype.bytes_for(&shape)` bytes. Borrowed from the mapped file, or owned where rows had to be put in order.
    pub bytes: TensorBytes<'a>,
}

impl TensorView<'_> {
    /// How many numbers the tensor holds.
    pub fn len(&self) -> usize {
        self.shape.iter().product()
    }

    /// Whether a side is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The numbers in single precision, exact but for the rounding to f32 of types with a minimum and of those that end in K.
    pub fn to_f32(&self) -> Vec<f32> {
        let mut out = vec![0.0; self.len()];
        decode(self.dtype, &self.bytes, &mut out);
        out
    }

    /// The numbers of [`Self::to_f32`] by pieces that stay in the cache: a whole embedding in f32 would be written to memory only to be read once.
    pub fn pieces(&self) -> impl Iterator<Item = Vec<f32>> {
        let (numbers, size) = self.dtype.block();
        self.bytes.chunks(PIECE_NUMBERS / numbers * size).map(move |bytes| {
            let mut piece = vec![0.0; bytes.len() / size * numbers];
            decode(self.dtype, bytes, &mut piece);
            piece
        })
    }

    /// What `convert` makes of its [`Self::pieces`], joined.
    pub fn converted<T>(&self, convert: impl Fn(&[f32]) -> Vec<T>) -> Vec<T> {
        let mut out = Vec::with_capacity(self.len());
        self.pieces().for_each(|piece| out.extend(convert(&piece)));
        out
    }

    /// The same numbers as [`GgmlType::F32`].
    pub(crate) fn dequantized(&self) -> TensorView<'static> {
        let mut bytes = Vec::with_capacity(self.len() * size_of::<f32>());
        for piece in self.pieces() {
            bytes.extend(piece.into_iter().flat_map(f32::to_le_bytes));
        }
        TensorView { dtype: GgmlType::F32, shape: self.shape.clone(), bytes: bytes.into() }
    }

    /// The blocks of a [`GgmlType::Q4_K`] as [`GgmlType::Q4_1`]: the same four bits, with scales and minima rounded to half precision.
    ///
    /// # Panics
    /// When it is of another type.
    pub fn as_q4_1(&self) -> Vec<u8> {
        assert_eq!(self.dtype, GgmlType::Q4_K, "only its blocks are made of such bits");
        let mut out = Vec::with_capacity(self.len() / QUANT_BLOCK * GgmlType::Q4_1.block().1);
        for block in self.bytes.as_chunks::<{ GgmlType::Q4_K.block().1 }>().0 {
            for run in 0..K_BLOCK / QUANT_BLOCK {
                let (scale, min) = scale_and_min(block, run);
                out.extend([scale, -min].map(f16::from_f32).into_iter().flat_map(f16::to_le_bytes));
                let number = |i: usize| block[16 + 32 * (run / 2) + i] >> (4 * (run % 2)) & 15;
                out.extend((0..QUANT_BLOCK / 2).map(|i| number(i) | number(i + QUANT_BLOCK / 2) << 4));
            }
        }
        out
    }
}

/// Numbers of whole blocks; `out` has room for exactly them. Plain loops over fixed lengths, so that they become vector code.
fn decode(dtype: GgmlType, bytes: &[u8], out: &mut [f32]) {
    let (numbers, size) = dtype.block();
    let blocks = bytes.chunks_exact(size).zip(out.chunks_exact_mut(numbers));
    match dtype {
        GgmlType::F32 => blocks.for_each(|(b, o)| o[0] = f32::from_le_bytes([b[0], b[1], b[2], b[3]])),
        GgmlType::F16 => blocks.for_each(|(b, o)| o[0] = half_at(b, 0)),
        GgmlType::BF16 => blocks.for_each(|(b, o)| o[0] = bf16::from_le_bytes([b[0], b[1]]).to_f32()),
        GgmlType::Q8_0 => blocks.for_each(|(b, o)| {
            let scale = half_at(b, 0);
            b[2..].iter().zip(o).for_each(|(&q, x)| *x = f32::from(q as i8) * scale);
        }),
        GgmlType::Q4_0 => blocks.for_each(|(b, o)| decode_q4(half_at(b, 0), 8.0, 0.0, &b[2..], o)),
        GgmlType::Q4_1 => blocks.for_each(|(b, o)| decode_q4(half_at(b, 0), 0.0, half_at(b, 2), &b[4..], o)),
        GgmlType::Q5_0 => blocks.for_each(|(b, o)| decode_q5(half_at(b, 0), 16.0, 0.0, &b[2..], o)),
        GgmlType::Q5_1 => blocks.for_each(|(b, o)| decode_q5(half_at(b, 0), 0.0, half_at(b, 2), &b[4..], o)),
        GgmlType::Q4_K => blocks.for_each(|(b, o)| decode_k(b, &[0; 32], &b[16..], o)),
        GgmlType::Q5_K => blocks.for_each(|(b, o)| decode_k(b, &b[16..48], &b[48..], o)),
        GgmlType::Q6_K => blocks.for_each(|(b, o)| decode_q6(b, o)),
        _ => blocks.for_each(|(b, o)| codebook::decode(dtype, b, o)),
    }
}

fn half_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32()
}

/// Low nibbles are the first 16 numbers of the block, high nibbles the last 16. `q - zero` is exact.
fn decode_q4(scale: f32, zero: f32, min: f32, nibbles: &[u8], out: &mut [f32]) {
    let number = |q: u8| (f32::from(q) - zero) * scale + min;
    let (first, last) = out.split_at_mut(QUANT_BLOCK / 2);
    for ((&pair, low), high) in nibbles.iter().zip(first).zip(last) {
        *low = number(pair & 0x0f);
        *high = number(pair >> 4);
    }
}

/// The fifth bits of all 32 numbers come first, a bit each, then nibbles as in [`decode_q4`].
fn decode_q5(scale: f32, zero: f32, min: f32, bits: &[u8], out: &mut [f32]) {
    let (fifth, nibbles) = bits.split_at(4);
    for (i, x) in out.iter_mut().enumerate() {
        let q = (nibbles[i % 16] >> (4 * (i / 16)) & 15) | (fifth[i / 8] >> (i % 8) & 1) << 4;
        *x = (f32::from(q) - zero) * scale + min;
    }
}

/// What a run of 32 numbers has in a block of Q4_K or Q5_K. The block begins with what all scales and all minima are multiplied by; then come these, six
/// bits each: of the first four runs in a byte of their own, of the others four bits in the last bytes and two above those of the first runs.
fn scale_and_min(block: &[u8], run: usize) -> (f32, f32) {
    let packed = &block[4..16];
    let (scale, min) = match run {
        0..4 => (packed[run] & 63, packed[run + 4] & 63),
        _ => ((packed[run + 4] & 15) | (packed[run - 4] >> 6) << 4, (packed[run + 4] >> 4) | (packed[run] >> 6) << 4),
    };
    (half_at(block, 0) * f32::from(scale), half_at(block, 2) * f32::from(min))
}

/// Two runs share the bytes of their lower four bits, all share those of the fifth.
fn decode_k(block: &[u8], fifth: &[u8], low: &[u8], out: &mut [f32]) {
    for (run, out) in out.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        let (scale, min) = scale_and_min(block, run);
        let low = &low[32 * (run / 2)..][..32];
        for (i, x) in out.iter_mut().enumerate() {
            let q = (low[i] >> (4 * (run % 2)) & 15) | (fifth[i] >> run & 1) << 4;
            *x = scale * f32::from(q) - min;
        }
    }
}

/// A block is the lower four bits of each number, the upper two, the scales, and what all are multiplied by. Of each half of the numbers four runs of
/// 32 share their bytes: the lower bits of the first and third run, and of the second and fourth, and the upper bits of all.
fn decode_q6(block: &[u8], out: &mut [f32]) {
    let (low, rest) = block.split_at(128);
    let (high, rest) = rest.split_at(64);
    let (scales, all) = rest.split_at(16);
    let all = half_at(all, 0);
    for (run, out) in out.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        let (half, run_of_half) = (run / 4, run % 4);
        let low = &low[64 * half + 32 * (run_of_half % 2)..][..32];
        let high = &high[32 * half..][..32];
        for (i, x) in out.iter_mut().enumerate() {
            let q = (low[i] >> (4 * (run_of_half / 2)) & 15) | (high[i] >> (2 * run_of_half) & 3) << 4;
            *x = all * f32::from(scales[2 * run + i / 16] as i8) * (f32::from(q) - 32.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(dtype: GgmlType, bytes: Vec<u8>) -> TensorView<'static> {
        let (numbers, size) = dtype.block();
        let shape = vec![bytes.len() / size * numbers];
        TensorView { dtype, shape, bytes: bytes.into() }
    }

    fn half(x: f32) -> [u8; 2] {
        f16::from_f32(x).to_le_bytes()
    }

    #[test]
    fn q8_0_by_hand() {
        let mut bytes = half(0.5).to_vec();
        bytes.extend((0..32).map(|i| (i as i8 - 16) as u8));
        bytes.extend(half(-2.0));
        bytes.extend([0x80; 32]);
        let x = view(GgmlType::Q8_0, bytes).to_f32();
        assert_eq!(x.len(), 64);
        assert_eq!((x[0], x[16], x[31]), (-8.0, 0.0, 7.5));
        assert!(x[32..].iter().all(|&v| v == 256.0));
    }

    #[test]
    fn q4_0_by_hand() {
        let mut bytes = half(0.25).to_vec();
        bytes.push(0xf0); // first number 0 - 8, seventeenth 15 - 8
        bytes.extend([0x88; 14]);
        bytes.push(0x1a); // sixteenth 10 - 8, last 1 - 8
        let x = view(GgmlType::Q4_0, bytes).to_f32();
        assert_eq!((x[0], x[1], x[15], x[16], x[17], x[31]), (-2.0, 0.0, 0.5, 1.75, 0.0, -1.75));
    }

    #[test]
    fn q4_1_by_hand() {
        let mut bytes = half(0.5).to_vec();
        bytes.extend(half(-3.0));
        bytes.extend((0..16u8).map(|i| i | ((15 - i) << 4)));
        let x = view(GgmlType::Q4_1, bytes).to_f32();
        for i in 0..16 {
            assert_eq!(x[i], i as f32 * 0.5 - 3.0);
            assert_eq!(x[16 + i], (15 - i) as f32 * 0.5 - 3.0);
        }
    }

    #[test]
    fn q5_0_and_q5_1_by_hand() {
        let q = |i: usize| (i * 7 % 32) as u8;
        let mut bits = [0u8; 20];
        for i in 0..32 {
            bits[i / 8] |= (q(i) >> 4) << (i % 8);
            bits[4 + i % 16] |= (q(i) & 15) << (4 * (i / 16));
        }
        let centred = view(GgmlType::Q5_0, [&half(0.5)[..], &bits].concat()).to_f32();
        let raised = view(GgmlType::Q5_1, [&half(0.5)[..], &half(-3.0), &bits].concat()).to_f32();
        for i in 0..32 {
            let q = f32::from(q(i));
            assert_eq!((centred[i], raised[i]), ((q - 16.0) * 0.5, q * 0.5 - 3.0), "{i}");
        }
    }

    /// Blocks packed as `quantize_row_q4_K_ref` and `quantize_row_q5_K_ref` pack them.
    #[test]
    fn q4_k_and_q5_k_by_hand() {
        let (scales, mins) = ([1u8, 63, 17, 40, 62, 5, 33, 48], [0u8, 9, 63, 32, 47, 16, 1, 60]);
        let mut packed = [0u8; 12];
        for run in 0..4 {
            packed[run] = scales[run] | (scales[run + 4] >> 4) << 6;
            packed[run + 4] = mins[run] | (mins[run + 4] >> 4) << 6;
            packed[run + 8] = (scales[run + 4] & 15) | (mins[run + 4] & 15) << 4;
        }
        for (dtype, levels) in [(GgmlType::Q4_K, 16), (GgmlType::Q5_K, 32)] {
            let q = |i: usize| (i * 37 % levels) as u8;
            let (mut low, mut fifth) = ([0u8; 128], [0u8; 32]);
            for i in 0..256 {
                low[i / 64 * 32 + i % 32] |= (q(i) & 15) << (4 * (i / 32 % 2));
                fifth[i % 32] |= (q(i) >> 4) << (i / 32);
            }
            let fifth = &fifth[..if levels == 32 { 32 } else { 0 }];
            let tensor = view(dtype, [&half(0.5)[..], &half(0.25), &packed, fifth, &low].concat());
            let x = tensor.to_f32();
            for (i, x) in x.iter().enumerate() {
                let want = 0.5 * f32::from(scales[i / 32]) * f32::from(q(i)) - 0.25 * f32::from(mins[i / 32]);
                assert_eq!(*x, want, "{dtype:?} {i}");
            }
            if dtype == GgmlType::Q4_K {
                assert_eq!(view(GgmlType::Q4_1, tensor.as_q4_1()).to_f32(), x, "halves hold these scales");
            }
        }
    }

    /// A block packed as `quantize_row_q6_K_ref` packs it: number `l` of each run of 32 goes into the same three bytes.
    #[test]
    fn q6_k_by_hand() {
        let q = |i: usize| (i * 37 % 64) as u8;
        let (mut low, mut high) = ([0; 128], [0; 64]);
        for half in 0..2 {
            for l in 0..32 {
                let [a, b, c, d] = [0, 32, 64, 96].map(|run| q(128 * half + run + l));
                low[64 * half + l] = (a & 15) | (c & 15) << 4;
                low[64 * half + 32 + l] = (b & 15) | (d & 15) << 4;
                high[32 * half + l] = a >> 4 | b >> 4 << 2 | c >> 4 << 4 | d >> 4 << 6;
            }
        }
        let scales: [i8; 16] = std::array::from_fn(|group| 5 - group as i8);
        let bytes = [&low[..], &high, &scales.map(|s| s as u8), &half(0.5)].concat();
        let x = view(GgmlType::Q6_K, bytes).to_f32();
        assert_eq!(x.len(), 256);
        for (i, x) in x.iter().enumerate() {
            assert_eq!(*x, 0.5 * f32::from(scales[i / 16]) * (f32::from(q(i)) - 32.0), "{i}");
        }
    }

    #[test]
    fn floats() {
        let f32s = view(GgmlType::F32, [1.5f32, -0.0, 1.003_906_3].iter().flat_map(|x| x.to_le_bytes()).collect());
        assert_eq!(f32s.to_f32(), [1.5, 0.0, 1.003_906_3]);
        assert_eq!(view(GgmlType::F16, half(0.1).to_vec()).to_f32(), [f16::from_f32(0.1).to_f32()]);
        assert_eq!(view(GgmlType::BF16, bf16::from_f32(-7.25).to_le_bytes().to_vec()).to_f32(), [-7.25]);
    }

    #[test]
    fn pieces_of_a_long_tensor_join() {
        let blocks = 2 * PIECE_NUMBERS / QUANT_BLOCK + 3;
        let bytes: Vec<u8> = (0..blocks).flat_map(|i| [half(i as f32).as_slice(), &[1; 32]].concat()).collect();
        let long = view(GgmlType::Q8_0, bytes);
        assert_eq!(long.len(), 32 * blocks);
        assert!(long.converted(<[f32]>::to_vec) == long.to_f32());
    }
}
