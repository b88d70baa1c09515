//! Image files against Pillow, and image layouts against transformers' processors.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::{ImageError, Processor, Vision, check_image, image_size};
use millrace_core::message::ImageGeometry;
use serde_json::{Map, Value, json};

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision").join(name)
}

fn vision(family: &str) -> Vision {
    Checkpoint::open(&data(family)).unwrap().vision().unwrap().unwrap().clone()
}

fn pictures() -> Vec<(String, Vec<u8>, Value)> {
    let all: Map<String, Value> = serde_json::from_slice(&std::fs::read(data("pictures.json")).unwrap()).unwrap();
    assert!(all.len() >= 24);
    all.into_iter().map(|(name, want)| (name.clone(), std::fs::read(data("pictures").join(name)).unwrap(), want)).collect()
}

#[test]
fn every_form_of_a_picture_decodes_as_in_pillow() {
    let (vision, mut geometry) = (vision("idefics3"), ImageGeometry::default());
    geometry.resizes = vec![[4, 4]];
    for (name, file, want) in pictures() {
        assert_eq!(json!(image_size(&file).unwrap()), want["size"], "{name}");
        let tile = vision.tiles(&file, &geometry).unwrap().remove(0);
        let got = tile.pixels.chunks(4).flat_map(|pixel| &pixel[..3]);
        let errors =
            got.zip(want["pixels"].as_array().unwrap()).map(|(got, want)| u64::from(*got).abs_diff(want.as_u64().unwrap()));
        let (error, is_lossy) = (errors.max().unwrap(), name.ends_with(".jpg") || name == "alpha.webp");
        assert!(error <= if is_lossy { 3 } else { 1 }, "{name}: off by {error}");
    }
}

#[test]
fn a_cut_file_is_damaged_and_a_changed_byte_never_panics() {
    for (name, file, _) in pictures() {
        // Only the first frame of an animation is read.
        let cut = &file[..if name.starts_with("animated") { 100 } else { file.len() / 2 }];
        assert!(matches!(check_image(cut), Err(ImageError::Damaged(_))), "{name}: {:?}", check_image(cut));
        assert_eq!(check_image(&[&file[..], b"trailing data"].concat()), Ok(()), "{name}");
        for at in (0..file.len()).step_by(file.len() / 8) {
            let mut changed = file.clone();
            changed[at] ^= 0x10;
            assert!(check_image(&changed).is_err() || image_size(&changed).is_ok(), "{name} at {at}");
        }
    }
}

#[test]
fn other_formats_are_named() {
    let files: [(&[u8], &str); 5] =
        [(b"", "empty"), (b"\0\0\0\x18ftypheic", "HEIC"), (b"BM\0\0", "BMP"), (b"II*\0", "TIFF"), (b"%PDF-1.7", "PDF")];
    for (file, name) in files {
        assert_eq!(image_size(file), Err(ImageError::Format(name.into())));
    }
}

/// The expected values are transformers'.
#[test]
fn sizes_round_as_in_the_processors() {
    let (tiled, qwen) = (vision("idefics3"), vision("qwen3_vl"));
    let smolvlm = Processor::Tiles { longest_edge: 2048, tile: 512, split: true };
    let tiles = |size| tiled.layout(smolvlm, size).unwrap().tiles;
    assert_eq!([[4032, 3024], [1920, 1080], [1, 1], [1, 9000], [1025, 4096], [1027, 4096]].map(tiles), [13, 13, 17, 5, 5, 9]);
    let grid = |size| qwen.layout(qwen.processor, size).map(|layout| layout.geometry.grid);
    assert_eq!([[20, 28], [4032, 3024], [1, 1], [3, 500]].map(|size| grid(size).unwrap()), [[4, 2], [6, 9], [2, 2], [26, 1]]);
    assert!(grid([1, 201]).unwrap_err().contains("aspect ratio"));
    let larger = json!({"size": {"longest_edge": 4097}});
    assert!(qwen.processor.with(larger.as_object().unwrap()).unwrap_err().contains("from 1 to 4096"));
}

#[test]
fn a_model_without_a_usable_processor_still_opens_for_text() {
    let copy = tempfile::tempdir().unwrap();
    for name in ["config.json", "model.safetensors", "tokenizer.json"] {
        std::fs::copy(data("gemma3").join(name), copy.path().join(name)).unwrap();
    }
    assert!(Checkpoint::open(copy.path()).unwrap().vision().unwrap_err().contains("preprocessor_config.json"));
}

#[test]
fn every_tensor_is_in_the_spec_of_the_decoder_or_of_the_tower() {
    for family in ["idefics3", "gemma3", "qwen3_vl", "qwen3_5"] {
        let model = Checkpoint::open(&data(family)).unwrap();
        let (decoder, tower) = (model.spec(), model.tower_spec(&vision(family)).unwrap());
        let mut names: Vec<&str> =
            [decoder.weights(), tower.weights()].concat().iter().map(|weight| weight.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, model.tensor_names().collect::<Vec<_>>(), "{family}");
    }
}

#[test]
fn a_tower_that_the_files_do_not_have_is_refused_by_the_name_of_a_tensor() {
    let model = Checkpoint::open(&data("qwen3_vl")).unwrap();
    let (mut deeper, mut wider) = (vision("qwen3_vl"), vision("qwen3_vl"));
    deeper.tower.layers += 1;
    wider.tower.intermediate += 1;
    for (vision, tensor) in [(deeper, "norm1.weight"), (wider, "blocks.0.mlp.linear_fc1.weight")] {
        let message = model.tower_spec(&vision).unwrap_err().to_string();
        assert!(message.contains(tensor), "{message}");
    }
}
