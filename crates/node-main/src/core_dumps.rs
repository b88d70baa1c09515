//! Keeps a node's memory out of its core dumps. The KV pools are never in one, but activations and network buffers hold KV too.

/// A mask of the kinds of mappings that a core dump contains; see core(5). Child processes inherit it.
const FILTER: &str = "/proc/self/coredump_filter";
/// Anonymous memory, private huge pages and ELF headers.
const KERNEL_DEFAULT: &str = "00000033";
const ONLY_ELF_HEADERS: &str = "0x10";

/// Keeps a filter that the operator has chosen. A kernel without the file writes no core dumps.
pub(crate) fn leave_out_memory() {
    if std::fs::read_to_string(FILTER).is_ok_and(|filter| filter.trim() == KERNEL_DEFAULT)
        && let Err(error) = std::fs::write(FILTER, ONLY_ELF_HEADERS)
    {
        eprintln!("warning: a core dump could contain KV, because {FILTER} cannot be written: {error}");
    }
}
