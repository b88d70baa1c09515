//! A digest of all that the nodes of a world put out, and when. A refactoring that keeps it for many seeds has changed no decision.
//!
//! Formatting every output is slow, so nothing is hashed unless [`digest_of`] asks for it.

use std::cell::RefCell;
use std::fmt::{self, Write};

use millrace_scheduler::node::NodeOutput;
use millrace_types::ids::Time;
use xxhash_rust::xxh3::Xxh3;

thread_local! {
    static HASHER: RefCell<Option<Hasher>> = const { RefCell::new(None) };
}

struct Hasher(Xxh3);

impl Write for Hasher {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.update(text.as_bytes());
        Ok(())
    }
}

/// Runs worlds on this thread, and returns their result with the digest of their nodes' outputs.
pub fn digest_of<T>(worlds: impl FnOnce() -> T) -> (T, u64) {
    HASHER.set(Some(Hasher(Xxh3::new())));
    let result = worlds();
    let hasher = HASHER.take().expect("digests are not nested");
    (result, hasher.0.digest())
}

pub(crate) fn note(now: Time, output: &NodeOutput) {
    HASHER.with_borrow_mut(|hasher| {
        if let Some(hasher) = hasher {
            write!(hasher, "{} {output:?}", now.0).expect("a hasher takes any text");
        }
    });
}
