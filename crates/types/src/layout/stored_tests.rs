//! The bytes of a layout in log entries, snapshots and fingerprints. Block hashes and KV records derive from the fingerprint.

use super::{KvLayout, KvParts};
use crate::message::ModelIdentity;
use rkyv::rancor::Error;

fn layout(dtype: &str) -> KvLayout {
    KvLayout { layers: 3, parts: KvParts::KeysValues, kv_heads: 2, head_dim: 128, block_tokens: 16, dtype: dtype.parse().unwrap() }
}

#[test]
fn a_layout_keeps_its_stored_bytes() {
    for (layout, stored) in [
        (layout("f32"), [3, 0, 0, 0, 2, 0, 128, 0, 16, 0, 0, 0]),
        (layout("bf16"), [3, 0, 0, 0, 2, 0, 128, 0, 16, 0, 1, 0]),
        (layout("int8"), [3, 0, 0, 0, 2, 0, 128, 0, 16, 0, 2, 0]),
        (layout("fp8"), [3, 0, 0, 0, 2, 0, 128, 128, 16, 0, 2, 0]),
        (KvLayout { parts: KvParts::Latent, ..layout("fp8") }, [3, 0, 1, 0, 2, 0, 128, 128, 16, 0, 2, 0]),
    ] {
        let bytes = rkyv::to_bytes::<Error>(&layout).unwrap();
        assert_eq!(bytes[..], stored, "{layout:?}");
        assert_eq!(rkyv::from_bytes::<KvLayout, Error>(&bytes).unwrap(), layout);
    }
}

#[test]
fn a_layout_keeps_its_fingerprint() {
    for (dtype, fingerprint) in [
        ("f32", "4c60cc735fe8a2ea73b27f7ce57f41a014afe2ae201179d8c8f56d174f687d9e"),
        ("bf16", "c84db0b951b0aababb5a98ad2a8fc4b132f42ff94a09b5ba2555f487c50416f7"),
        ("int8", "ffefdfa07d945e355314e5903ac7bf6211c5b43571536b00b5ec5b2399ca81ae"),
        ("fp8", "88636de17517b0612251050a0f934ed2bf4c4d73df646286a64f1a4cac8899a8"),
    ] {
        let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout: layout(dtype) };
        assert_eq!(blake3::Hash::from(model.fingerprint().0).to_hex().as_str(), fingerprint, "{dtype}");
    }
}
