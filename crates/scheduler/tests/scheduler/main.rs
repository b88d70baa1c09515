//! Integration tests of `millrace-scheduler`.
#![allow(clippy::unwrap_used, reason = "tests")]

mod batch_adapters;
mod batch_async;
mod batch_common;
mod batch_device;
mod batch_head;
mod batch_images;
mod batch_io;
mod batch_masks;
mod batch_mixed;
mod batch_model;
mod batch_options;
mod batch_pins;
mod batch_pipeline;
mod batch_priority;
mod batch_scenarios;
mod batch_speculation;
mod batch_trials;
mod batch_windows;
mod identity_binds;
mod node_alone;
mod node_engine;
mod node_io;
mod node_loads;
mod node_pair;
mod pool_model;
mod transfer_pace;
mod transfer_pair;
mod transfer_states;
