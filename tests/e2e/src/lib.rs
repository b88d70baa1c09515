//! The harness of the end-to-end tests: starts a whole cluster as real processes, talks to it as clients and operators do, and
//! breaks it on purpose. The tests are in `tests/`.
//!
//! Every process is started by [`launch`], most of them on a [`testbed`]. [`cluster`] and [`parts`] are whole clusters over those.
//!
//! The binaries are those that lie beside the test executable, so build the workspace first: `make test` does. Tests share the
//! machine through [`turns`]. They wait for conditions ([`eventually`]) and repeat only a fault that missed its moment ([`in_tries`]).

pub mod asked;
pub mod cluster;
pub mod golden;
pub mod http;
pub mod launch;
pub mod matrix;
pub mod parts;
pub mod process;
pub mod relay;
pub mod stream;
pub mod testbed;
pub mod turns;

use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longest wait for anything: a hang is a failure, a slow machine is none.
pub const WAIT_MAX: Duration = Duration::from_secs(120);
/// How often a fault is injected that may miss its moment.
pub const TRIES_MAX: usize = 4;
/// Pause between two looks at something that is awaited.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// Looks again and again until there is what is awaited, and panics with the last reason why not after `wait_max`.
pub async fn eventually<T>(what: &str, wait_max: Duration, mut look: impl AsyncFnMut() -> Result<T, String>) -> T {
    let started = tokio::time::Instant::now();
    loop {
        let reason = match look().await {
            Ok(found) => return found,
            Err(reason) => reason,
        };
        assert!(started.elapsed() < wait_max, "{what}: not within {} s: {reason}", wait_max.as_secs());
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// Injects a fault again when it missed its moment, and panics after `tries_max` tries. `try_once` gets the number of the try, and its error
/// says how the fault missed. A wrong result must panic there, so that it is never tried again.
pub async fn in_tries<T>(what: &str, tries_max: usize, mut try_once: impl AsyncFnMut(usize) -> Result<T, String>) -> T {
    for number in 0..tries_max {
        match try_once(number).await {
            Ok(found) => return found,
            Err(reason) => println!("{what}: not in try {number}: {reason}"),
        }
    }
    panic!("{what}: not in {tries_max} tries")
}

/// The root of the repository.
#[must_use]
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the package lies in the repository")
}

/// A model of 300 tokens and three layers, without a tokenizer.
#[must_use]
pub fn tiny_model() -> PathBuf {
    repository().join("tests/data/tiny-llama-gqa-tied")
}

/// A prompt for the tiny model. Those of the numbers below 290 have no beginning in common.
#[must_use]
pub fn prompt(number: usize, tokens: usize) -> Vec<u32> {
    (0..tokens).map(|i| 3 + ((i * (7 + number % 13) + number * 31) % 290) as u32).collect()
}

/// The demo's model in 4 bits: `MILLRACE_MODEL`, else where `make setup-q4` puts it.
///
/// # Panics
/// When it is not there.
#[must_use]
pub fn real_model() -> PathBuf {
    let named = std::env::var_os("MILLRACE_MODEL").filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME is set"));
    let path = named.unwrap_or_else(|| home().join(".cache/millrace/models/smollm2-135m-instruct.gguf"));
    assert!(path.exists(), "{} is not there; `make setup-q4` fetches it", path.display());
    path
}

/// The number in `MILLRACE_SLICE`, which chooses among cases that are too many for one run; 0 if it is unset. `None` asks for every
/// case: `MILLRACE_SLICE=all`, or its alias `MILLRACE_E2E=full`.
///
/// # Panics
/// When the variable is neither a number nor `all`.
#[must_use]
pub fn slice() -> Option<usize> {
    let slice = std::env::var("MILLRACE_SLICE").unwrap_or_else(|_| "0".into());
    let is_all = slice == "all" || std::env::var("MILLRACE_E2E").is_ok_and(|form| form == "full");
    (!is_all).then(|| slice.parse().expect("MILLRACE_SLICE is a number or `all`"))
}

/// Whether this run takes case number `case`, of cases that are dealt out to so many `slices`.
#[must_use]
pub fn in_slice(case: usize, slices: usize) -> bool {
    slice().is_none_or(|slice| slice % slices == case % slices)
}

/// Whether every case was asked for; see [`slice()`].
#[must_use]
pub fn full() -> bool {
    slice().is_none()
}
