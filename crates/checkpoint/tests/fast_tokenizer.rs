//! The fast tokenizer is built in the background once there is memory, and within its bounds. This is a program of its own, with one
//! test, because the memory limit, the allocator's count and the count of fallbacks hold for all threads.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::alloc::System;
use std::path::Path;
use std::time::{Duration, Instant};

use millrace_checkpoint::{Checkpoint, TextCodec, tokenizer_fallbacks};
use peakmem_alloc::{INSTRUMENTED_SYSTEM, PeakMemAlloc, PeakMemAllocTrait};
use rustix::process::{Resource, Rlimit, setrlimit};

#[global_allocator]
static MEMORY: &PeakMemAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Lets this process grow by so many bytes, or without a limit.
fn limit_growth(bytes: Option<u64>) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib: u64 = status.split_once("VmData:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
    setrlimit(Resource::Data, Rlimit { current: bytes.map(|bytes| (kib << 10) + bytes), maximum: None }).unwrap();
}

/// The ids of `text`, and the reason if the slow tokenizer gave them.
fn encode(codec: &TextCodec, text: &str) -> (Vec<u32>, Option<&'static str>) {
    let before = tokenizer_fallbacks();
    let ids = codec.encode_bare(text).unwrap();
    let counted = tokenizer_fallbacks().into_iter().find(|count| !before.contains(count));
    (ids, counted.map(|(reason, _)| reason))
}

#[test]
fn the_build_waits_for_memory_and_no_text_waits_for_the_build() {
    let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision/qwen3_vl")).unwrap();
    let codec = checkpoint.text.as_ref().unwrap();
    let text = "the mill race ".repeat(1200);
    assert_eq!(encode(codec, "a short text").1, None);

    limit_growth(Some(36 << 20));
    let short_of_memory = [encode(codec, &text), encode(codec, &text)];
    limit_growth(None);
    let ids = short_of_memory[0].0.clone();
    assert_eq!(short_of_memory, [(ids.clone(), Some("memory")), (ids.clone(), Some("memory"))]);

    assert_eq!(encode(codec, &text), (ids.clone(), Some("building")));
    let deadline = Instant::now() + Duration::from_secs(120);
    while encode(codec, &text) != (ids.clone(), None) {
        assert!(Instant::now() < deadline, "the build does not end: {:?}", tokenizer_fallbacks());
    }

    // One word makes the largest scratch buffers, and the library keeps them.
    let longest = "a".repeat(1 << 20);
    MEMORY.reset_peak_memory();
    assert_eq!(encode(codec, &longest).1, None);
    assert!(MEMORY.get_peak_memory() < 64 << 20, "{} bytes", MEMORY.get_peak_memory());
    assert_eq!(encode(codec, &(longest + "a")).1, Some("text"));
}
