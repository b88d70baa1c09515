//! Matmul rates of the weight formats, in alternating rounds. Each matrix is larger than a CPU's caches.
//!
//! The optional arguments are the threads (2) and the columns (2048, a multiple of 256).

use std::error::Error;
use std::time::Instant;

use millrace_ggml::GgmlType;
use millrace_simd::isa::Isa;
use millrace_simd::matrix::{Format, GroupedSource, Matrix, Packer, Source};
use millrace_simd::product::{Into, Precision, Products};

const WEIGHTS: usize = 192 << 20;
/// Rows of activations, and how many rounds are timed for them.
const CASES: [(usize, usize); 4] = [(1, 15), (8, 15), (64, 5), (256, 3)];
/// Every byte of the weights. It makes normal numbers of all scales.
const BYTE: u8 = 0x35;

fn main() -> Result<(), Box<dyn Error>> {
    let argument = |index, default| std::env::args().nth(index).map_or(Ok(default), |text| text.parse::<usize>());
    let (threads, columns) = (argument(1, 2)?, argument(2, 2048)?);
    let mut products = Products::new(threads, Isa::best(), Precision { exact: false, bytes_rows_max: usize::MAX });
    let matrices = matrices(&Packer::new(threads), columns)?;
    println!("{:?}\nrows  format  GMAC/s   GB/s  time against {}", products.isa(), matrices[0].0);
    for (rows, rounds) in CASES {
        let (x, mut out) = (vec![0.5; rows * columns], vec![1.0; rows * matrices[0].1.rows()]);
        let mut seconds = |matrix: &Matrix| {
            let began = Instant::now();
            products.multiply(&x, None, matrix, Into::Set(&mut out));
            began.elapsed().as_secs_f64()
        };
        let rounds: Vec<Vec<f64>> = (0..rounds).map(|_| matrices.iter().map(|(_, matrix)| seconds(matrix)).collect()).collect();
        for (index, (name, matrix)) in matrices.iter().enumerate() {
            let nanoseconds = 1e9 * median(rounds.iter().map(|round| round[index]));
            let [macs, bytes] = [rows * columns * matrix.rows(), matrix.bytes()].map(|count| count as f64 / nanoseconds);
            let ratio = median(rounds.iter().map(|round| round[index] / round[0]));
            println!("{rows:4}  {name:6} {macs:7.1} {bytes:6.1} {ratio:5.2}");
        }
    }
    Ok(())
}

fn matrices(packer: &Packer, columns: usize) -> Result<Vec<(&'static str, Matrix)>, Box<dyn Error>> {
    let (outputs, bytes) = (WEIGHTS.div_ceil(columns), vec![BYTE; 2 * (WEIGHTS + columns)]);
    let of_blocks = |(weights, block_bytes): (usize, usize)| &bytes[..outputs * columns / weights * block_bytes];
    let plain = |format: Format| packer.pack(columns, &[Source { format, bytes: of_blocks((32, format.block_bytes())) }]);
    let blocks = |format: GgmlType| packer.pack_blocks(columns, format, of_blocks(format.block()));
    let groups = |size: usize| (0..columns).map(|column| (column / size) as u16).collect::<Vec<_>>();
    let (codes, scales) = (of_blocks((2, 1)), vec![0.25; outputs * columns / 32]);
    Ok(vec![
        ("MXFP4", packer.pack_grouped(&GroupedSource::mxfp4(codes, &scales, &groups(32)))?),
        ("INT4", packer.pack_grouped(&GroupedSource::int4(codes, &scales, &vec![8; scales.len()], &groups(32)))?),
        ("NVFP4", packer.pack_grouped(&GroupedSource::nvfp4(codes, of_blocks((16, 1)), &scales[..outputs], &groups(16)))?),
        ("Q4_K", blocks(GgmlType::Q4_K)?),
        ("Q6_K", blocks(GgmlType::Q6_K)?),
        ("IQ4_XS", blocks(GgmlType::IQ4_XS)?),
        ("LUT4", packer.pack_lut(columns, [3; 16], of_blocks((256, 168)))?),
        ("Q8_0", plain(Format::Q8_0)?),
        ("bf16", plain(Format::for_bf16(Isa::best()))?),
    ])
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
