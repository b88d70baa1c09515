//! The kinds of record that a tier stores for one model. Each kind has a directory of its own.

use millrace_scheduler::tier::Medium;
use millrace_scheduler::tier::record::{ALIGN, Format};
use millrace_scheduler::tier::run::Location;
use millrace_types::ids::BlockHash;
use millrace_types::layout::Windows;

use crate::{Config, legacy};

/// A record format, and the names of its directory.
#[derive(Clone)]
pub(crate) struct Kind {
    pub format: Format,
    /// The name that the first weight format takes.
    pub directory: String,
    /// The name if another weight format has taken the usual one.
    pub own_directory: String,
}

impl Kind {
    fn new(format: Format, weight_format: Option<&str>) -> Self {
        Self::in_directory(format, format.directory(), weight_format)
    }

    fn in_directory(format: Format, usual: [u8; 16], weight_format: Option<&str>) -> Self {
        let own = weight_format.map_or(usual, |weight_format| {
            let derived = blake3::derive_key("millrace weight formats 1", &[&usual, weight_format.as_bytes()].concat());
            *derived.first_chunk().expect("a key has 32 bytes")
        });
        Self { format, directory: BlockHash(usual).to_string(), own_directory: BlockHash(own).to_string() }
    }
}

pub(crate) struct Formats {
    /// The kind of the model's plain records, and of those in a disk's runs.
    pub model: Kind,
    /// The kind of the model's [legacy] records, if those have a directory of their own.
    pub legacy: Option<Kind>,
    /// The kind of a draft head's records.
    pub head: Option<Kind>,
    /// The kind of window records.
    pub window: Option<Kind>,
    /// The kind of the model's records in the runs that this tier writes.
    pub run: Kind,
    /// The kind of the head's records in those runs.
    pub run_head: Option<Kind>,
    /// The kind of a disk's runs that are stored by layer, if it has such runs.
    pub layered: Option<Kind>,
    /// The model's sliding windows or recurrent states.
    pub windows: Option<Windows>,
    pub weight_format: Option<String>,
}

impl Formats {
    pub fn new(config: &Config) -> Self {
        let kind = |format: Format| Kind::new(format, config.weight_format.as_deref());
        let in_runs = |format: Format| kind(if config.medium == Medium::Shared { format.of_shared_runs() } else { format });
        let format = config.format;
        let has_layered = config.stores_by_layer && config.medium == Medium::Disk;
        Self {
            model: kind(format),
            legacy: legacy::unpacked_format(&format).map(kind),
            layered: has_layered.then(|| Kind::in_directory(format, format.layered_directory(), config.weight_format.as_deref())),
            head: config.head.map(kind),
            window: config.windows.as_ref().map(|_| kind(format.of_windows())),
            run: in_runs(format),
            run_head: config.head.map(in_runs),
            windows: config.windows.clone(),
            weight_format: config.weight_format.clone(),
        }
    }

    /// The kinds that the model's plain records, or a disk's ordinary runs, may have.
    pub fn models(&self) -> impl Iterator<Item = &Kind> {
        self.legacy.iter().chain([&self.model])
    }

    /// The kind whose directory stands for the model, in the mark of evictions and the note of its weight format.
    pub fn home(&self) -> &Kind {
        self.legacy.as_ref().unwrap_or(&self.model)
    }

    /// The kinds of a block's plain records, or of a disk's runs. The head's is first, so that it never outlives the model's.
    pub fn head_and_models(&self) -> impl Iterator<Item = &Kind> {
        self.head.iter().chain(self.models()).chain(&self.layered)
    }

    /// The kinds of the runs that this tier writes. The head's is first, so that it never outlives the model's.
    pub fn runs(&self) -> impl Iterator<Item = &Kind> {
        self.run_head.iter().chain([&self.run])
    }

    /// All kinds. Some may come twice.
    pub fn all(&self) -> impl Iterator<Item = &Kind> {
        self.head_and_models().chain(&self.window).chain(self.runs())
    }

    /// The size of a record without window pages.
    pub fn bare_bytes(&self, format: &Format) -> usize {
        self.windows.as_ref().map_or(format.bytes(), |windows| format.bytes_with(windows.full_pages() as u16))
    }

    /// Whether a record of the model that has this size lacks its window pages.
    pub fn is_bare(&self, record_bytes: u64) -> bool {
        self.windows.is_some() && record_bytes == self.bare_bytes(&self.model.format) as u64
    }

    /// Whether a page of the model belongs to a sliding window or a recurrent state.
    pub fn is_window_page(&self, page: u16) -> bool {
        self.windows.as_ref().is_some_and(|windows| windows.layers()[usize::from(page)])
    }

    /// The size of a window record.
    pub fn window_bytes(&self) -> usize {
        self.windows.as_ref().map_or(0, |windows| self.model.format.bytes_with(windows.window_pages() as u16))
    }

    /// The size of a draft head's record.
    pub fn head_bytes(&self) -> usize {
        self.head.as_ref().map_or(0, |head| head.format.bytes())
    }

    /// The size of the model's records in a disk's run. The index counts a draft head's record with each.
    pub fn model_bytes(&self, location: &Location) -> usize {
        location.record_bytes as usize - self.head_bytes()
    }

    /// The size of a buffer that has room for `bytes_min` and for any record, wherever that begins within a page.
    pub fn buffer_bytes(&self, bytes_min: usize) -> usize {
        let largest = self.head_and_models().map(|kind| kind.format.bytes()).fold(bytes_min, usize::max);
        largest.next_multiple_of(ALIGN) + ALIGN
    }
}
