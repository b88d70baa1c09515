//! Image files against Pillow, and image layouts against transformers' processors.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::path::{Path, PathBuf};

use image::codecs::png::PngEncoder;
use image::metadata::Orientation;
use image::{DynamicImage, GrayImage, ImageEncoder};
use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::{ImageError, Processor, Vision, check_image, file_digest, image_size};
use millrace_types::message::ImageGeometry;
use serde_json::{Map, Value, json};

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision").join(name)
}

fn vision(family: &str) -> Vision {
    Checkpoint::open(&data(family)).unwrap().vision().unwrap().unwrap().clone()
}

fn pictures() -> Vec<(String, Vec<u8>, Value)> {
    let all: Map<String, Value> = serde_json::from_slice(&std::fs::read(data("pictures.json")).unwrap()).unwrap();
    assert!(all.len() >= 38);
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
    let files: [(&[u8], &str); 5] = [
        (b"", "empty"),
        (b"\0\0\0\x18ftypheic", "HEIC"),
        (b"\0\0\0\x20ftypavif", "AVIF"),
        (b"II+\0", "BigTIFF"),
        (b"%PDF-1.7", "PDF"),
    ];
    for (file, name) in files {
        assert_eq!(image_size(file), Err(ImageError::Format(name.into())));
    }
}

fn picture(name: &str) -> Vec<u8> {
    std::fs::read(data("pictures").join(name)).unwrap()
}

/// The file with its first `from` replaced.
fn patched(name: &str, from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut file = picture(name);
    let at = file.windows(from.len()).position(|bytes| bytes == from).unwrap();
    file[at..][..to.len()].copy_from_slice(to);
    file
}

#[test]
fn rare_forms_are_named_and_not_called_damaged() {
    let tiff =
        |tag: u8, from: u8, to: u8| patched("sideways.tiff", &[tag, 1, 3, 0, 1, 0, 0, 0, from], &[tag, 1, 3, 0, 1, 0, 0, 0, to]);
    for (file, form) in [
        (patched("exif-1.jpg", &[0xff, 0xc0], &[0xff, 0xc9]), "an arithmetic-coded JPEG"),
        (patched("progressive.jpg", &[0xff, 0xc2], &[0xff, 0xca]), "an arithmetic-coded JPEG"),
        (patched("exif-1.jpg", &[0xff, 0xc0], &[0xff, 0xc3]), "a lossless or hierarchical JPEG"),
        (tiff(3, 1, 7), "a TIFF with JPEG compression"),
        (tiff(6, 2, 3), "a TIFF with a palette"),
    ] {
        assert_eq!(check_image(&file), Err(ImageError::Unsupported(form.into())));
    }
}

#[test]
fn only_files_whose_orientation_was_once_missed_have_a_new_digest() {
    for (name, file, _) in pictures() {
        let mut released = blake3::Hasher::new_derive_key("millrace 2026 image file v1");
        let is_same = released.update(blake3::hash(b"a").as_bytes()).update(&file).finalize() == file_digest("a", &file);
        assert_eq!(is_same, !name.starts_with("turned") && name != "sideways.tiff", "{name}");
    }
}

#[test]
fn an_image_of_several_bands_is_turned_as_a_whole() {
    let (vision, stored) = (vision("idefics3"), GrayImage::from_fn(800, 700, |x, y| [(x / 4 + y / 3) as u8].into()));
    for number in 1..=8 {
        let (mut file, mut want) = (Vec::new(), DynamicImage::from(stored.clone()));
        let mut encoder = PngEncoder::new(&mut file);
        encoder.set_exif_metadata([&b"II*\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0"[..], &[number, 0, 0, 0]].concat()).unwrap();
        encoder.write_image(&stored, 800, 700, image::ExtendedColorType::L8).unwrap();
        want.apply_orientation(Orientation::from_exif(number).unwrap());
        assert!(vision.tiles(&file, &ImageGeometry::default()).unwrap()[0].pixels == want.into_rgba8().into_raw(), "{number}");
    }
}

#[test]
fn the_largest_size_of_a_shape_is_not_scaled_down() {
    for (family, largest) in [("idefics3", [96, 48]), ("gemma3", [48, 24]), ("qwen3_vl", [88, 40])] {
        let vision = vision(family);
        let sizes = [[400, 200], largest, [3, 2]].map(|size| vision.downsized(vision.processor, size));
        assert_eq!(sizes, [Some(largest), None, None], "{family}");
    }
}

/// Why the family has no vision once `settings` are added to its image processor's, or to those of the processor around it.
fn refusal(family: &str, is_outer: bool, settings: Value) -> Option<String> {
    let copy = tempfile::tempdir().unwrap();
    for name in ["config.json", "model.safetensors", "tokenizer.json"] {
        std::fs::copy(data(family).join(name), copy.path().join(name)).unwrap();
    }
    let mut file: Value = serde_json::from_slice(&std::fs::read(data(family).join("processor_config.json")).unwrap()).unwrap();
    let own = if is_outer { &mut file } else { &mut file["image_processor"] };
    own.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
    std::fs::write(copy.path().join("processor_config.json"), file.to_string()).unwrap();
    Checkpoint::open(copy.path()).unwrap().vision().err().map(String::from)
}

#[test]
fn a_processor_setting_that_is_not_applied_is_refused_by_name() {
    for (family, is_outer, key, value) in [
        ("idefics3", true, "image_seq_len", json!(64)),
        ("idefics3", true, "chat_template", json!("{{ messages }}")),
        ("idefics3", false, "size", json!({"longest_edge": 96, "shortest_edge": 8})),
        ("gemma3", true, "image_seq_length", json!(256)),
        ("gemma3", false, "do_center_crop", json!(true)),
        ("gemma3", false, "do_pan_and_scan", json!(true)),
        ("gemma3", false, "pad_size", json!({"height": 64, "width": 64})),
        ("qwen3_vl", false, "patch_size", json!(14)),
        ("qwen3_vl", false, "merge_size", json!(1)),
        ("qwen3_vl", false, "temporal_patch_size", json!(1)),
        ("qwen3_vl", false, "image_processor_type", json!("CLIPImageProcessor")),
        ("qwen3_5", false, "do_flip_channel_order", json!(true)),
    ] {
        let reason = refusal(family, is_outer, json!({key: value}));
        assert!(reason.as_ref().is_some_and(|reason| reason.contains(key)), "{key}: {reason:?}");
    }
    let saved_by_a_fast_processor = json!({
        "crop_size": null, "data_format": "channels_first", "default_to_square": true, "device": null, "disable_grouping": null,
        "do_center_crop": null, "do_pad": null, "image_processor_type": "Qwen2VLImageProcessorFast", "input_data_format": null,
        "max_pixels": null, "pad_size": null, "processor_class": "Qwen3VLProcessor", "return_tensors": null,
    });
    assert_eq!(refusal("qwen3_vl", false, saved_by_a_fast_processor), None);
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
