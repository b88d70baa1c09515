// What the kernels over the KV pool share: the shape of the cells.
//
// The text is compiled when an engine starts, for one model: the shape is constants, given as macros.
//   HEADS          query heads
//   KV_HEADS       key/value heads
//   PARTS          vectors of a token and KV head in a cell: 2 (key, value), or 1 (a latent)
//   HEAD_DIM       numbers of one vector
//   VALUE_DIM      numbers of a value: HEAD_DIM, or the leading part of a latent
//   BLOCK_TOKENS   tokens of one cell
//
// A cell is ELEMENT[PARTS][KV_HEADS][BLOCK_TOKENS][HEAD_DIM], the same bytes here, in the node's memory and on the wire. The cell of
// (slot, layer) begins at slot * slot_bytes + layer * cell_bytes; `cells` points at the cell of slot 0 of the layer that is meant.

// Runs of HEAD_DIM numbers are copied in the widest unit that divides them.
constexpr u32 RUN_BYTES = HEAD_DIM * sizeof(ELEMENT);
template <u32 BYTES> struct UnitOf { typedef u16 Type; };
template <> struct UnitOf<4> { typedef u32 Type; };
template <> struct UnitOf<16> { typedef Vector Type; };
typedef UnitOf<RUN_BYTES % 16 == 0 ? 16 : RUN_BYTES % 4 == 0 ? 4 : 2>::Type Unit;
constexpr u32 RUN_UNITS = RUN_BYTES / sizeof(Unit);
// Runs of one token in a cell.
constexpr u32 RUNS = PARTS * KV_HEADS;

// Run `run` of token `offset` of the cell of a slot.
__device__ __forceinline__ u64 run_at(u64 slot_bytes, u32 slot, u32 run, u32 offset) {
    return slot * slot_bytes + (u64)(run * BLOCK_TOKENS + offset) * RUN_BYTES;
}
