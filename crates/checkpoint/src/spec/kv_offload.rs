//! Which models a GPU can stream layer by layer, for `--kv-offload`.

use millrace_types::device::KvOffload;
use millrace_types::layout::{KvDtype, KvLayout};

use super::{KvShard, Layer, Mixer, ModelSpec, Parallel};

impl ModelSpec {
    /// An estimate for a node whose GPUs each hold their part of so many blocks, and upload so many bytes a second.
    ///
    /// # Errors
    /// Why the model's KV cannot be streamed, or the model not be divided so.
    pub fn kv_offload(&self, parallel: Parallel, whole: KvLayout, (blocks, bytes_per_s): (u32, f64)) -> Result<KvOffload, String> {
        let (mut layers, mut bytes) = (usize::MAX, 0);
        for rank in parallel.ranks_of(0).filter(|rank| rank.tensor == 0) {
            let spec = self.for_rank(rank).map_err(|error| error.to_string())?;
            if let Some(obstacle) = spec.kv_offload_obstacle() {
                return Err(format!("it has {obstacle}"));
            }
            // Stages take turns.
            (layers, bytes) = (layers.min(spec.layers.len()), bytes + KvShard::new(&spec, whole).slot_bytes());
        }
        Ok(KvOffload::new(blocks, layers as u16, (bytes as f64 * 1e9 / bytes_per_s) as u64))
    }

    /// What keeps a device from treating each layer of a block as a page of one size. `None` if nothing does.
    #[must_use]
    pub fn kv_offload_obstacle(&self) -> Option<&'static str> {
        let any = |has: &dyn Fn(&Layer) -> bool| self.layers.iter().any(has);
        let attends = |layer: &Layer| matches!(layer.mixer, Mixer::Attention(_) | Mixer::Mla(_));
        let bytes = |layer: &Layer| Vec::from_iter(layer.caches.iter().map(|cache| cache.block_bytes(1, KvDtype::Bf16)));
        let obstacles = [
            (any(&Layer::is_recurrent), "recurrent layers"),
            (self.is_sparse(), "sparse attention"),
            (any(&|layer| layer.window.is_some_and(|window| window < self.max_positions)), "sliding windows or chunked attention"),
            (self.long_rope().is_some(), "LongRoPE"),
            (any(&|layer| layer.kv_from.is_some()), "layers that share their KV"),
            (
                any(&|layer| !attends(layer) || layer.caches.len() != 1 || bytes(layer) != bytes(&self.layers[0])),
                "layers whose KV differs in size",
            ),
            (self.layers.len() < KvOffload::LAYERS_MIN, "fewer than 3 layers on a GPU"),
        ];
        obstacles.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }
}
