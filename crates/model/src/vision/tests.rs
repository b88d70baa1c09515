//! The towers in bf16 against themselves in f32, which the cluster tests compare with transformers.

use std::path::Path;

use millrace_checkpoint::vision::image_size;
use millrace_types::message::PromptImage;

use super::*;
use crate::Compute;

fn embeddings(family: &str, picture: &str, dtype: Dtype) -> Vec<f32> {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision");
    let (checkpoint, file) =
        (Checkpoint::open(&data.join(family)).unwrap(), std::fs::read(data.join("pictures").join(picture)).unwrap());
    let (vision, mut image) = (checkpoint.vision().unwrap().unwrap(), PromptImage::default());
    image.geometry = vision.layout(vision.processor, image_size(&file).unwrap()).unwrap().geometry;
    let settings = Settings { device: Device::Cpu, dtype, slots: 0, block_tokens: 16, compute: Compute::fixed(2) };
    let wanted = Arc::new(());
    let mut job = ImageJob::new(image, file, &wanted);
    VisionEncoder::load(&checkpoint, settings, None).into_encoder()(&mut job);
    let bytes = job.result.unwrap().unwrap().bytes;
    let count = bytes.len() / tensors::kind(dtype).elt_size_in_bytes();
    tensors::to_f32(&tensors::from_bytes(&bytes, &[count as i64], tensors::kind(dtype), Device::Cpu).unwrap()).unwrap()
}

/// The patches of Qwen's first picture do not fill whole blocks of the attention kernel.
#[test]
fn bf16_stays_close_to_f32() {
    for (family, picture) in [("idefics3", "wide.png"), ("gemma3", "wide.png"), ("qwen3_vl", "wide.png"), ("qwen3_5", "tall.webp")]
    {
        let [want, got] = [Dtype::F32, Dtype::Bf16].map(|dtype| embeddings(family, picture, dtype));
        let squares = want.iter().zip(&got).map(|(want, got)| (want - got).powi(2)).sum::<f32>();
        let error = (squares / want.iter().map(|want| want * want).sum::<f32>()).sqrt();
        assert!(want.len() == got.len() && error < 0.02, "{family}: relative error {error}");
    }
}
