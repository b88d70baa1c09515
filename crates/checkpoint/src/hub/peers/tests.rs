//! Models go from a holder into an empty cache, and whatever is not the agreed model is refused.

use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use super::*;
use crate::{Checkpoint, HfOverrides};

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(name)
}

fn agreed(model: &Checkpoint) -> Agreed {
    let identity = model.identity("m", KvDtype::F32, 16);
    Agreed::new(identity.weights, identity.tokenizer)
}

fn cache(dir: &Path) -> Hub {
    Hub { cache: Some(dir.join("cache")), ..Hub::from_env() }
}

/// The tiny model with a tokenizer, a file that is none of its own, and a second shard of five pieces.
fn sharded(dir: &Path) -> Checkpoint {
    let (dir, bytes) = (dir.join("model"), 4 * PIECE_BYTES + 12);
    std::fs::create_dir(&dir).unwrap();
    for (from, to) in [("config.json", "config.json"), ("model.safetensors", "a.safetensors"), ("config.json", "secret.txt")] {
        std::fs::copy(data("tiny-llama-gqa-tied").join(from), dir.join(to)).unwrap();
    }
    std::fs::copy(data("byte-tokenizer/tokenizer.json"), dir.join("tokenizer.json")).unwrap();
    let header = json!({"pad": {"dtype": "F32", "shape": [bytes / 4], "data_offsets": [0, bytes]}}).to_string();
    let mut shard = [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat();
    shard.extend((0..=250).cycle().take(bytes));
    std::fs::write(dir.join("b.safetensors"), shard).unwrap();
    let index = json!({"weight_map": {"model.norm.weight": "a.safetensors", "pad": "b.safetensors"}});
    std::fs::write(dir.join("model.safetensors.index.json"), index.to_string()).unwrap();
    Checkpoint::open(&dir).unwrap()
}

fn begin(hub: &Hub, model: &Checkpoint, agreed: Agreed) -> (Holder, Assembly) {
    let holder = Holder::open(model).unwrap();
    let manifest = Manifest::parse(&holder.manifest(3).unwrap(), agreed).unwrap();
    (holder, Assembly::open(hub, &ModelId::of_cluster("/models/my model", &agreed), manifest).unwrap().unwrap())
}

fn complete(holder: &Holder, assembly: &Assembly) -> Result<PathBuf, PeerError> {
    for piece in [assembly.other_pieces(), assembly.missing_weights()].concat() {
        assembly.store(piece, &holder.read(piece).unwrap())?;
    }
    assembly.finish(&HfOverrides::default())
}

#[test]
fn every_kind_of_model_arrives_with_its_fingerprint_and_nothing_else() {
    let scratch = tempfile::tempdir().unwrap();
    let hub = cache(scratch.path());
    let others = ["converted/tiny-gemma3-multimodal.gguf", "quantized/awq"].map(|name| Checkpoint::open(&data(name)).unwrap());
    assert!(others[1].weights.settings().next().is_some());
    for model in others.into_iter().chain([sharded(scratch.path())]) {
        let (holder, assembly) = begin(&hub, &model, agreed(&model));
        let path = complete(&holder, &assembly).unwrap();
        assert_eq!(Checkpoint::open(&path).unwrap().fingerprint(), model.fingerprint());
        assert_eq!(hub.cached(&ModelId::of_cluster("my model", &agreed(&model))), Some(path.clone()));
        assert!(!path.join("secret.txt").exists() && holder.read(u32::MAX).is_err());
    }
}

#[test]
fn a_wrong_piece_is_not_written_and_the_right_ones_are_resumed() {
    let scratch = tempfile::tempdir().unwrap();
    let (hub, model) = (cache(scratch.path()), sharded(scratch.path()));
    let (holder, assembly) = begin(&hub, &model, agreed(&model));
    let mut flipped = holder.read(1).unwrap();
    flipped[77] ^= 1;
    for (piece, bytes) in [(1, flipped), (1, holder.read(2).unwrap()), (1, Vec::new()), (99, Vec::new())] {
        assert!(matches!(assembly.store(piece, &bytes), Err(PeerError::Wrong(_))));
    }
    [0, 2, 4].into_iter().for_each(|piece| assembly.store(piece, &holder.read(piece).unwrap()).unwrap());
    drop(assembly);
    let (_, assembly) = begin(&hub, &model, agreed(&model));
    assert_eq!(assembly.missing_weights(), [1, 3]);
    complete(&holder, &assembly).unwrap();
}

#[test]
fn a_source_cannot_choose_what_it_is_checked_against() {
    let scratch = tempfile::tempdir().unwrap();
    let (hub, model) = (cache(scratch.path()), sharded(scratch.path()));
    let (agreed, dir) = (agreed(&model), model.path().to_owned());
    let honest: Value = serde_json::from_slice(&Holder::open(&model).unwrap().manifest(1).unwrap()).unwrap();
    for (field, value) in [
        ("/layout/files/0/name", json!("../a.safetensors")),
        ("/layout/files/2/name", json!("modeling.py")),
        ("/layout/files/1/bytes", json!(u64::MAX)),
        ("/layout/files/1/bytes", json!(9)),
        ("/layout/files", json!([])),
        ("/digests", json!("")),
    ] {
        let mut manifest = honest.clone();
        *manifest.pointer_mut(field).unwrap() = value;
        assert!(Manifest::parse(manifest.to_string().as_bytes(), agreed).is_err(), "{field}");
    }
    drop(model);

    std::fs::write(dir.join("chat_template.jinja"), "{{ 'other' }}").unwrap();
    let (holder, assembly) = begin(&hub, &Checkpoint::open(&dir).unwrap(), agreed);
    assert_eq!(complete(&holder, &assembly).unwrap_err().to_string(), "its tokenizer is not the cluster's");
    assert_eq!(hub.cached_models().unwrap().len(), 0);

    let mut shard = std::fs::read(dir.join("b.safetensors")).unwrap();
    shard[PIECE_BYTES] ^= 1;
    std::fs::write(dir.join("b.safetensors"), shard).unwrap();
    let consistent = Holder::open(&Checkpoint::open(&dir).unwrap()).unwrap().manifest(1).unwrap();
    assert!(Manifest::parse(&consistent, agreed).unwrap_err().to_string().contains("other weights than the cluster's"));
}
