//! What grows by an amount that nobody knows beforehand stops when memory runs out. This is a program of its own, with one test,
//! because the limit holds for all threads.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::path::Path;
use std::time::{Duration, Instant};

use image::codecs::webp::WebPEncoder;
use millrace_checkpoint::vision::{ImageError, check_image};
use millrace_checkpoint::{Checkpoint, TextError};
use rustix::process::{Resource, Rlimit, setrlimit};

/// Lets this process grow by less than the margin, or without a limit.
fn exhaust(is_limited: bool) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib: u64 = status.split_once("VmData:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
    setrlimit(Resource::Data, Rlimit { current: is_limited.then_some((kib << 10) + (16 << 20)), maximum: None }).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while millrace_host::check_margin().is_err() != is_limited {
        assert!(Instant::now() < deadline, "the limit is not seen");
    }
}

#[test]
fn grammars_texts_and_images_fail_for_memory_and_work_again_with_it() {
    let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision/qwen3_vl")).unwrap();
    let (grammars, codec, lark) = (checkpoint.grammars().unwrap(), checkpoint.text.as_ref().unwrap(), "start: /[a-z]{1,999}/");
    let (mut matcher, letter, text) = (grammars.compile(lark).unwrap(), codec.encode_bare("a").unwrap()[0], "1.".repeat(50_000));
    let (mut webp, noise) = (Vec::new(), (0..1 << 16).map(|at| millrace_types::sampling::mix(at) as u8).collect::<Vec<_>>());
    WebPEncoder::new_lossless(&mut webp).encode(&noise, 256, 256, image::ExtendedColorType::L8).unwrap();

    exhaust(true);
    let grown = (0..99).try_for_each(|_| matcher.advance(letter).and_then(|()| matcher.allowed().map(drop)));
    let (copied, encoded, decoded) = (grammars.compile(lark).map(drop), codec.encode(&text), check_image(&webp));
    exhaust(false);

    for error in [grown, copied].map(Result::unwrap_err) {
        assert!(error.to_string().starts_with("not enough memory: RLIMIT_DATA of"), "{error}");
    }
    assert!(matches!(encoded, Err(TextError::Memory(_))));
    assert_eq!((decoded, check_image(&webp)), (Err(ImageError::Memory), Ok(())));
    assert!(grammars.compile(lark).is_ok() && codec.encode(&text).is_ok());
}
