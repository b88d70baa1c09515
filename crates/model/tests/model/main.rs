//! Integration tests of `millrace-model`. `../memory.rs` is a separate executable because it measures peak process memory.

mod cancel;
mod checksum;
mod invariant;
mod lora;
mod masks;
mod ngrams;
mod published;
mod quantized;
mod sampling;
mod smollm2;
mod sparse;
mod speculation;
#[path = "../support/mod.rs"]
mod support;
mod tensor;
mod tiny;
mod windows;
