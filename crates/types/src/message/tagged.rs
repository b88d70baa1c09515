//! Options on the wire: a frame is a fixed part and a list of tagged entries, so a new option is one row of the table below.
//!
//! A field that has its default value is not sent. A receiver drops an optional entry that it does not know, and does not forward
//! it. An unknown required entry fails its request ([`Frame::refusal`](super::Frame::refusal)) and leaves the link open.

use alloc::vec::Vec;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Assignment, Fetch, FetchRequest, NodeDetails, OpenTransfer, Options, ScoredToken, Ticket, TokenOut};
use crate::kinds::{AlignedVec, Field, KindError, Tag, read_fields, write_fields};

/// Entries in one frame. The frame's own limit bounds their sizes.
pub(super) const ENTRIES_MAX: usize = 256;

/// Implements [`Table`] from rows of `TAG required: field` and `TAG optional: field`.
/// `includes` adds the rows of a field's own table, and `unsupported` names where an unknown required tag is kept.
macro_rules! tables {
    ($($name:ident $(includes $inner:ident)? $(, $unsupported:ident)? {
        $($tag:literal $need:ident: $($field:ident).+,)+
    })+) => {$(
        impl Table for $name {
            fn write_entries(&self, entries: &mut Vec<Entry>) {
                $(self.$inner.write_entries(entries);)?
                $(if is_set(&self.$($field).+) {
                    let mut value = AlignedVec::new();
                    write_fields(&Field(&self.$($field).+), &mut value);
                    entries.push(Entry { tag: $tag, required: tables!(@$need), value: value.into_vec() });
                })+
                $(entries.extend(self.$unsupported.map(|tag| Entry { tag, required: true, value: Vec::new() }));)?
            }

            fn read_entry(&mut self, kind: Tag, entry: &Entry) -> Result<bool, KindError> {
                match entry.tag {
                    $($tag => self.$($field).+ = read_fields(kind, &entry.aligned())?,)+
                    _ => return Ok(false $(|| self.$inner.read_entry(kind, entry)?)?),
                }
                Ok(true)
            }
        }
    )+};
    (@required) => { true };
    (@optional) => { false };
}

// All tables share one space of tags. Within a protocol a row never changes, nor does the type of its field: take a new tag.
tables! {
    Options {
        1 required: logits.min_p,
        2 required: logits.presence_penalty,
        3 required: logits.frequency_penalty,
        4 required: logits.repetition_penalty,
        5 required: logits.min_tokens,
        6 required: logits.logit_bias,
        7 required: logits.allowed_tokens,
        8 required: logits.bad_words,
        9 required: logits.grammar,
        10 required: logits.logprobs,
        11 required: logits.prompt_logprobs,
        12 optional: retain,
        13 optional: cache_key,
        14 optional: reads.holder,
        15 optional: reads.decode_percent,
        30 required: logits.thinking,
        60 required: images,
        65 required: adapter,
        66 required: pooling,
        180 optional: breakpoints,
        190 optional: reads.may_return,
        191 optional: reads.compute_ns_per_token,
        193 optional: reads.prefill_skips_disk,
        194 optional: reads.decode_skips_disk,
        224 required: logits.processed_logprobs,
    }
    Assignment includes options, unsupported {
        16 optional: priority,
        22 optional: granted_priority,
        50 optional: tpot_slo_us,
        51 required: decodes_on_prefill_node,
        55 optional: light,
        76 optional: suspicion,
        80 optional: step_target_us,
        81 optional: ttft_slo_us,
        82 optional: waited_us,
        83 optional: short_answer_tokens,
        160 optional: session,
        165 optional: session_rank,
        182 optional: is_background,
        223 optional: expected_blocks,
    }
    OpenTransfer includes assignment, unsupported {
        17 required: window_from,
        90 optional: head,
    }
    FetchRequest, unsupported {
        18 required: window_from,
        19 optional: by_layer,
        91 optional: head,
        171 optional: wants_reports,
    }
    ScoredToken, unsupported {
        20 required: scores.token,
        21 required: scores.prompt,
        67 required: scores.embedding,
        95 optional: draft,
        170 optional: short_loads,
        181 optional: retained_tokens,
        192 optional: load_waits,
        260 optional: engine_us,
    }
    NodeDetails {
        40 optional: ranks,
        130 optional: offers_model,
        75 optional: gpu,
        68 optional: adapters,
        69 optional: cached_adapters,
        70 optional: adapter_load,
        77 optional: capabilities,
        78 optional: adapter_failures,
        100 optional: data_parallel,
        120 optional: zone,
        121 optional: rtt_us,
        122 optional: paths,
        140 optional: engine_stalled_s,
        150 optional: kv_offload,
        151 optional: warnings,
        184 optional: keeps_states,
        201 optional: recent_steps,
        210 optional: image_pixels_max,
        211 optional: context_flags,
        225 optional: tokenizer_content,
        232 optional: sampling_defaults,
        240 optional: shared_memory_peers,
        261 optional: tokenizer_parts,
        263 optional: adapter_copies,
        264 optional: stored_kv,
        265 optional: has_stalled,
        266 optional: cpu_placement,
        267 optional: rollout,
    }
}

/// One option on the wire.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Entry {
    tag: u16,
    required: bool,
    /// An archive of the field.
    value: Vec<u8>,
}

impl Entry {
    fn aligned(&self) -> AlignedVec {
        let mut aligned = AlignedVec::with_capacity(self.value.len());
        aligned.extend_from_slice(&self.value);
        aligned
    }
}

/// A struct whose fields travel as entries.
pub(super) trait Table {
    fn write_entries(&self, entries: &mut Vec<Entry>);

    /// Sets the field that `entry` names. `false` if there is none.
    fn read_entry(&mut self, kind: Tag, entry: &Entry) -> Result<bool, KindError>;
}

/// The payload of a frame: an archive of its fixed part and its entries, in the order of their tags.
pub(super) trait Tagged: Sized {
    fn write(&self, out: &mut AlignedVec);

    fn read(kind: Tag, archive: &AlignedVec) -> Result<Self, KindError>;
}

/// Implements [`Tagged`] from the type of the fixed part, its field, and a constructor that takes it.
macro_rules! payloads {
    ($($name:ident: $fixed:ty = $($field:ident).+, $new:expr;)+) => {$(
        impl Tagged for $name {
            fn write(&self, out: &mut AlignedVec) {
                write_fields(&(Field(&self.$($field).+), sorted_entries(self)), out);
            }

            fn read(kind: Tag, archive: &AlignedVec) -> Result<Self, KindError> {
                let (fixed, entries): ($fixed, Vec<Entry>) = read_fields(kind, archive)?;
                let mut payload: Self = $new(fixed);
                payload.unsupported = read_entries(&mut payload, kind, &entries)?;
                Ok(payload)
            }
        }
    )+};
}

payloads! {
    Assignment: Ticket = ticket, Assignment::new;
    OpenTransfer: Ticket = assignment.ticket, |ticket| OpenTransfer::new(Assignment::new(ticket));
    FetchRequest: Fetch = fetch, FetchRequest::new;
    ScoredToken: TokenOut = token, ScoredToken::new;
}

/// Details have no fixed part, and no request that an unknown entry could fail.
impl Tagged for NodeDetails {
    fn write(&self, out: &mut AlignedVec) {
        write_fields(&sorted_entries(self), out);
    }

    fn read(kind: Tag, archive: &AlignedVec) -> Result<Self, KindError> {
        let entries: Vec<Entry> = read_fields(kind, archive)?;
        let mut report = Self::default();
        read_entries(&mut report, kind, &entries)?;
        Ok(report)
    }
}

fn is_set<T: Default + PartialEq>(value: &T) -> bool {
    *value != T::default()
}

fn sorted_entries(table: &impl Table) -> Vec<Entry> {
    let mut entries = Vec::new();
    table.write_entries(&mut entries);
    entries.sort_by_key(|entry| entry.tag);
    entries
}

/// Returns the first required tag that `table` does not know.
fn read_entries(table: &mut impl Table, kind: Tag, entries: &[Entry]) -> Result<Option<u16>, KindError> {
    if entries.len() > ENTRIES_MAX || !entries.is_sorted_by(|a, b| a.tag < b.tag) {
        return Err(KindError::Malformed(kind));
    }
    let mut unsupported = None;
    for entry in entries {
        if !table.read_entry(kind, entry)? && entry.required {
            unsupported.get_or_insert(entry.tag);
        }
    }
    Ok(unsupported)
}
