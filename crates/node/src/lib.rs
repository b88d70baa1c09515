//! The process that prefill and decode nodes share ([`serve`]).

pub mod serve;
