//! Copies of the LoRA adapters that were added at run time, which nodes and coordinators both keep (`docs/lora.md`).
//!
//! [`Copies`] is the folder on disk, and [`Keeping`] gets missing copies from other processes and gives them its own. The rules are in
//! [`crate::keeper`].

mod copies;
pub mod keeper;
mod keeping;

pub use copies::{AdapterCopy, Copies};
pub use keeping::Keeping;
