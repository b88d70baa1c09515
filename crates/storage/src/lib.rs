//! The driver of a KV storage tier: it executes the jobs of `millrace_scheduler::tier` on files (`docs/design/kv-tiers.md`).
//!
//! The crate starts no thread and makes no system call. A node runs it on threads over the real file system, and the fault simulator
//! runs it over a simulated one. The life of a job:
//!
//! 1. [`Driver::prepare`] makes a [`Task`] of it, and copies what must leave the [`Pool`] at once.
//! 2. [`Order::submit`] takes the task, and [`Order::poll`] gives it out when no earlier task stands in its way.
//! 3. The caller repeats [`Task::step`] until the task is over. The driver reports the job's result from there.
//! 4. [`Order::finish`] takes the task back.

mod buffer;
mod directory;
mod driver;
mod drives;
mod file_system;
mod formats;
mod layered;
mod legacy;
mod open_files;
mod opening;
mod order;
mod plain;
mod pool;
mod read;
mod report;
mod run_file;
mod shared;
mod sweep;
mod task;
mod write;

pub use driver::{BusyDrive, Config, Driver};
pub use file_system::{Access, Entry, File, FileKind, FileSystem, Listing, Metadata, MountNote, Space};
pub use order::Order;
pub use pool::{FillPages, Page, PageRow, Pool, Record};
pub use run_file::{RunContents, list_run};
pub use task::{Lane, Task};
