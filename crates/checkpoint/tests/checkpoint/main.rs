//! Integration tests of `millrace-checkpoint`.

mod common;
mod directory;
mod extras;
mod families;
mod gguf;
mod grammar;
mod misplaced;
mod quantized;
mod smollm;
mod tokenizer_files;
