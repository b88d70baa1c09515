//! Pins, which keep a prompt's blocks from eviction.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pinned {
    pub pin: u64,
    pub pinned: bool,
    pub tenant: String,
    pub blocks: usize,
    pub nodes: Vec<Holding>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unpinned {
    pub pin: u64,
    pub pinned: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PinList {
    pub pins: Vec<Pin>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pin {
    pub pin: u64,
    pub tenant: String,
    pub label: String,
    pub blocks: usize,
    pub ends_in_s: Option<u64>,
    /// Known only while a node holds the first block.
    pub model: Option<String>,
    pub nodes: Vec<Holding>,
}

/// How many of a pin's leading blocks a node has, by the KV index.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holding {
    pub name: Option<String>,
    pub blocks: u32,
}
