//! What launches the CUDA kernels, `cuda::Gpu`, on a driver that is compiled here (`cuda/driver.cpp`) and runs them on the processor: the order and the
//! types of arguments, grids, addresses. What the kernels compute is tested in `cuda.rs`.
#![allow(clippy::unwrap_used, unsafe_code, reason = "a failed unwrap is a failed test; a driver is opened")]

#[path = "cuda/compile.rs"]
mod compile;
#[path = "cuda/shard.rs"]
mod shard;
#[path = "cuda/uploads.rs"]
mod uploads;

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};
use millrace_kernels::KvSlab;
use millrace_kernels::cuda::{
    Gpu, GpuError, OnDevice, Pool, Scores, Singles, Split, device_capability, device_memory, device_name, driver_version,
};
use millrace_simd::attention::DecodeShape;
use millrace_simd::element::Element;

const SHAPE: DecodeShape =
    DecodeShape { heads: 4, kv_heads: 2, head_dim: 8, latent: None, block_tokens: 16, element: Element::F32, scale: 0.5 };
const LAYERS: usize = 2;
const SLOTS: usize = 4;

/// Opens the driver under the names by which NVIDIA's libraries are looked for. `libnvrtc.so` stands for a system toolkit's, and must not be used.
fn open_driver(folder: &std::path::Path) {
    let beside = compile::beside();
    for (name, part) in [("libcuda.so", "-DDRIVER"), ("libnvrtc.so", "-DDECOY"), ("libnvrtc.so.13", "-DNVRTC")] {
        let quoted = |name: &str, text: &str| format!("-D{name}=\"{text}\"");
        let flags = [
            quoted("BESIDE", &beside.display().to_string()),
            quoted("FOLDER", &folder.display().to_string()),
            quoted("FLAGS", &compile::FLAGS.join(" ")),
            format!("-Wl,-soname,{name}"),
            part.to_owned(),
            "-O0".to_owned(),
        ];
        compile::compile(&beside.join("driver.cpp"), &folder.join(name), &flags);
        std::mem::forget(unsafe { Library::open(Some(folder.join(name)), RTLD_NOW | RTLD_GLOBAL) }.unwrap());
    }
}

fn on<T, U>(numbers: &[T]) -> OnDevice<U> {
    OnDevice::new(numbers.as_ptr() as u64, size_of_val(numbers) / size_of::<U>())
}

/// As [`on`], for numbers that the device writes.
fn room<T, U>(numbers: &mut [T]) -> OnDevice<U> {
    OnDevice::new(numbers.as_mut_ptr() as u64, size_of_val(numbers) / size_of::<U>())
}

fn floats(bytes: &[u8]) -> Vec<f32> {
    bytes.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect()
}

/// Vectors of new tokens, all numbers of vector `i` being `i + 1`.
fn vectors(count: usize) -> Vec<f32> {
    (0..count * SHAPE.head_dim).map(|i| (i / SHAPE.head_dim + 1) as f32).collect()
}

mod slow {
    use super::*;

    #[test]
    fn cells_go_to_the_device_and_back_and_are_attended() {
        let folder = tempfile::tempdir().unwrap();
        open_driver(folder.path());
        assert_eq!(device_name(0).unwrap(), "mock driver (not a GPU)");
        assert_eq!((driver_version(), device_memory(0).unwrap()), (Some(13_000), (23 << 30, 24 << 30)));
        assert_eq!(device_capability(0).unwrap(), (9, 0));
        let slab = KvSlab::new(SHAPE.cell_bytes(), LAYERS, SLOTS).unwrap();
        // Vectors of 16 bytes are loaded, so memory begins at such a boundary.
        let mut memory = vec![0u128; LAYERS * SLOTS * SHAPE.cell_bytes() / 16];
        let pool = Pool { cells: room(&mut memory), layers: LAYERS, slots: SLOTS };
        let gpu = Gpu::open(0, SHAPE, pool, &slab).unwrap();
        let dim = SHAPE.head_dim;

        // What another node wrote.
        for layer in 0..LAYERS {
            slab.write(2, layer).iter_mut().enumerate().for_each(|(i, byte)| *byte = (i * 7 + layer) as u8);
        }
        gpu.load(2, (0..LAYERS).map(|layer| slab.share(2, layer)).collect()).unwrap().wait().unwrap();
        let gathered = |layer: usize, slot: i32| {
            let mut dense = vec![0u128; SHAPE.cell_bytes() / 16];
            gpu.gather(layer, on(&[slot]), SHAPE.block_tokens, room(&mut dense)).unwrap();
            dense.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>()
        };
        assert!((0..LAYERS).all(|layer| gathered(layer, 2) == *slab.read(2, layer)));

        // Three new tokens of slot 1, from its fifth on.
        let (product, mut queries, places) = (vectors(3 * 8), vec![0f32; 3 * 4 * dim], [20, 21, 22]);
        let split =
            Split { tokens: 3, product: on(&product), norms: None, angles: None, places: on(&places), queries: room(&mut queries) };
        gpu.split(1, &split).unwrap();
        let firsts = |numbers: &[f32]| numbers.iter().copied().step_by(dim).collect::<Vec<f32>>();
        assert_eq!(firsts(&queries), [1.0, 2.0, 3.0, 4.0, 9.0, 10.0, 11.0, 12.0, 17.0, 18.0, 19.0, 20.0]);
        let landing = gpu.spill(1, on(&[1, 4, 3]), 1, vec![slab.seize(1, 1)]).unwrap();
        assert!(landing.done() && slab.try_seize(1, 1).is_none());
        drop(landing);
        let cell = floats(&slab.read(1, 1));
        let run = |run: usize| firsts(&cell[run * 16 * dim..][3 * dim..8 * dim]);
        assert_eq!([run(0), run(3)], [[0.0, 5.0, 13.0, 21.0, 0.0], [0.0, 8.0, 16.0, 24.0, 0.0]]);
        assert!(slab.read(1, 0).iter().all(|byte| *byte == 0));

        // A token that sees one position has its values.
        let (mut out, mut parts) = (vec![0f32; 4 * dim], vec![0f32; 4 * (dim + 2)]);
        let singles = Singles {
            count: 1,
            queries: on(&queries[..4 * dim]),
            tables: on(&[1]),
            table_len: 1,
            contexts: on(&[5, 6, 128, 0, 1]),
            has_drafts: false,
            parts_max: 1,
            parts: room(&mut parts),
            out: room(&mut out),
        };
        gpu.attend_with(1, &singles, Scores::default()).unwrap();
        assert_eq!(firsts(&out), [15.0, 15.0, 16.0, 16.0]);

        // Normed to ones, times the weights, turned by a right angle.
        let (norms, cosines, sines) = ([[2f32; 8], [5f32; 8]].concat(), [0f32; 3 * 4], [1f32; 3 * 4]);
        gpu.split(0, &Split { norms: Some((on(&norms), 0.0)), angles: Some([on(&cosines), on(&sines)]), ..split }).unwrap();
        let keys = floats(&gathered(0, 1))[4 * dim..5 * dim].to_vec();
        let near =
            |got: &[f32], want: f32| got.iter().zip([-want, want].iter().flat_map(|x| [x; 4])).all(|(a, b)| (a - b).abs() < 1e-5);
        assert!(near(&queries[..dim], 2.0) && near(&keys, 5.0), "{queries:?} {keys:?}");

        // Rows that are longer than what is cached.
        let rows = vectors(2 * 5);
        gpu.scatter(0, on(&rows), 5 * dim * 4, on(&[48, 63]), 2).unwrap();
        let cell = floats(&gathered(0, 3));
        assert_eq!([cell[0], cell[15 * dim], cell[3 * 16 * dim], cell[dim]], [1.0, 6.0, 4.0, 0.0]);

        gpu.wait().unwrap();
        let short = gpu.split(0, &Split { places: on(&places[..2]), ..split });
        assert!(matches!(short, Err(GpuError::Shape { what: "places", got: 2, expected: 3 })));

        uploads::check();
        shard::check();
    }
}
