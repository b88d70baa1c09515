//! Matmul rates of the group-quantised formats, in alternating rounds. The matrix is larger than a CPU's caches.
//!
//! The one argument is the number of threads, 2 by default.

use std::error::Error;
use std::time::Instant;

use millrace_kernels::{GroupedSource, Into, Isa, Matrix, Packer, Precision, Products};

const COLUMNS: usize = 2048;
const OUTPUTS: usize = 96 << 10;
const ROUNDS: usize = 9;

fn main() -> Result<(), Box<dyn Error>> {
    let threads = std::env::args().nth(1).map_or(Ok(2), |count| count.parse())?;
    let mut products = Products::new(threads, Isa::best(), Precision { exact: false, bytes_rows_max: usize::MAX });
    let matrices = matrices(threads)?;
    println!("{:?}; 10^9 multiplications a second, and the time against the first format's", products.isa());
    for rows in [1, 8, 64] {
        let (x, mut out) = (vec![0.5; rows * COLUMNS], vec![0.0; rows * OUTPUTS]);
        let mut seconds = |matrix: &Matrix| {
            let began = Instant::now();
            products.multiply(&x, None, matrix, Into::Set(&mut out));
            began.elapsed().as_secs_f64()
        };
        let rounds: Vec<Vec<f64>> = (0..ROUNDS).map(|_| matrices.iter().map(|(_, matrix)| seconds(matrix)).collect()).collect();
        for (index, (name, _)) in matrices.iter().enumerate() {
            let rate = (rows * COLUMNS * OUTPUTS) as f64 / median(rounds.iter().map(|round| round[index])) / 1e9;
            println!("{rows:3} rows, {name:5} {rate:6.1} {:5.2}", median(rounds.iter().map(|round| round[index] / round[0])));
        }
    }
    Ok(())
}

fn matrices(threads: usize) -> Result<Vec<(&'static str, Matrix)>, Box<dyn Error>> {
    let groups = |size: usize| (0..COLUMNS).map(|column| (column / size) as u16).collect::<Vec<_>>();
    let (of_16, of_32, blocks) = (groups(16), groups(32), OUTPUTS * COLUMNS / 32);
    let (codes, scales, bytes) = (vec![0x35; 16 * blocks], vec![0.25; blocks], vec![8; 2 * blocks]);
    let sources = [
        ("MXFP4", GroupedSource::mxfp4(&codes, &scales, &of_32)),
        ("INT4", GroupedSource::int4(&codes, &scales, &bytes[..blocks], &of_32)),
        ("NVFP4", GroupedSource::nvfp4(&codes, &bytes, &scales[..OUTPUTS], &of_16)),
    ];
    sources.iter().map(|(name, source)| Ok((*name, Packer::new(threads).pack_grouped(source)?))).collect()
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
