//! What a model's caches take without padding, and the pages that hold them.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{BlockBytes, Cache};
use millrace_types::layout::KvLayout;
use serde_json::{Value, json};

use crate::table::Page;

pub(super) struct TrueBytes {
    block: BlockBytes,
    layout: KvLayout,
    /// See [`millrace_checkpoint::spec::PageMap::is_plain`].
    pub(super) is_plain: bool,
}

impl TrueBytes {
    pub(super) fn of(spec: &ModelSpec, layout: KvLayout) -> Self {
        Self { block: spec.kv_block_bytes(layout), layout, is_plain: spec.page_map(layout).is_plain() }
    }

    /// Of a token within the window, with its share of the block's recurrent states.
    pub(super) fn token_bytes(&self) -> usize {
        self.per_token(self.block.full + self.block.window + self.block.state)
    }

    pub(super) fn describe(&self) -> Value {
        json!({
            "per_block": self.layout.layers,
            "page_bytes": self.layout.cell_bytes(),
            "padding": self.layout.block_bytes() as f64 / (self.block.full + self.block.window + self.block.state).max(1) as f64 - 1.0,
            "full_token_bytes": self.per_token(self.block.full),
            "window_token_bytes": self.per_token(self.block.window),
            "state_token_bytes": self.per_token(self.block.state),
        })
    }

    fn per_token(&self, block_bytes: usize) -> usize {
        block_bytes.div_ceil(self.layout.block_tokens.into())
    }
}

/// The recurrent layers and the largest of their states; `None` without any.
pub(super) fn recurrent(spec: &ModelSpec) -> Option<Value> {
    let state_bytes = |cache: &Cache| if let Cache::State(state) = cache { Some(state.bytes()) } else { None };
    let largest = spec.layers.iter().flat_map(|layer| &layer.caches).filter_map(state_bytes).max()?;
    Some(json!({"layers": spec.layers.iter().filter(|layer| layer.is_recurrent()).count(), "state_bytes": largest}))
}

/// Adds what [`TrueBytes::describe`] gave, where there is more to say than the table does.
pub(super) fn add_to(mut page: Page, pages: &Value) -> Page {
    if let Some(window) = pages["window_token_bytes"].as_u64().filter(|bytes| *bytes > 0) {
        page = page.line(format_args!("{window} of a token's bytes are freed when it leaves the window"));
    }
    if let Some(padding) = pages["padding"].as_f64().filter(|padding| *padding > 0.0) {
        let (count, bytes) = (&pages["per_block"], &pages["page_bytes"]);
        page = page.line(format_args!(
            "a block has {count} pages of {bytes} bytes; blocks and contexts include {:.1} % of padding",
            100.0 * padding
        ));
    }
    page
}
