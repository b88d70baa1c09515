//! Integration tests of `millrace-checkpoint`.

mod common;
mod digests;
mod directory;
mod extras;
mod families;
mod gemma4;
mod gguf;
mod gguf_converted;
mod gguf_keys;
mod gguf_roles;
mod grammar;
mod lora;
mod misplaced;
mod pages;
mod pooled;
mod quantized;
mod ranks;
mod smollm;
mod sparse;
mod spec;
mod tokenizer_files;
mod vision;
