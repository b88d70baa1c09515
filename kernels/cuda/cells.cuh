// What the kernels over the KV pool share: the shape of the cells.
//
// The text is compiled when an engine starts, for one model: the shape is constants, given as macros.
//   HEADS          query heads
//   KV_HEADS       key/value heads
//   PARTS          vectors of a token and KV head in a cell: 2 (key, value), or 1 (a latent)
//   HEAD_DIM       numbers of one vector
//   VALUE_DIM      numbers of a value: HEAD_DIM, or the leading part of a latent
//   BLOCK_TOKENS   tokens of one cell
//   FP8_CELLS      if defined, cells hold FP8 in place of ELEMENT
//
// A cell is Cached[PARTS][KV_HEADS][BLOCK_TOKENS][HEAD_DIM], the same bytes here, in the node's memory and on the wire. The cell of
// (slot, layer) begins at slot * slot_bytes + layer * cell_bytes; `cells` points at the cell of slot 0 of the layer that is meant.

// `Cached` is a number in a cell, and `CachedVector` is NUMBERS of them.
#ifdef FP8_CELLS
struct Cached {
    u8 bits;
};
struct __align__(NUMBERS) CachedVector {
    u32 word[NUMBERS / 4];
};
__device__ __forceinline__ float number(Cached x) { return from_fp8(x.bits); }
__device__ __forceinline__ void put(Cached *to, float x) { to->bits = to_fp8(x); }
__device__ __forceinline__ void numbers(CachedVector v, float (&out)[NUMBERS]) {
#pragma unroll
    for (int i = 0; i < NUMBERS; i++) out[i] = from_fp8(v.word[i / 4] >> 8 * (i % 4));
}
#else
typedef ELEMENT Cached;
typedef Vector CachedVector;
#endif

// Runs of HEAD_DIM numbers are copied in the widest unit that divides them.
constexpr u32 RUN_BYTES = HEAD_DIM * sizeof(Cached);
template <u32 BYTES> struct UnitOf { typedef u8 Type; };
template <> struct UnitOf<2> { typedef u16 Type; };
template <> struct UnitOf<4> { typedef u32 Type; };
template <> struct UnitOf<16> { typedef Vector Type; };
typedef UnitOf<RUN_BYTES % 16 == 0 ? 16 : RUN_BYTES % 4 == 0 ? 4 : RUN_BYTES % 2 == 0 ? 2 : 1>::Type Unit;
constexpr u32 RUN_UNITS = RUN_BYTES / sizeof(Unit);
// Outside the pool, the numbers of a unit are of type ELEMENT.
constexpr u32 UNIT_NUMBERS = sizeof(Unit) / sizeof(Cached);
#ifdef FP8_CELLS
template <class T> struct __align__(sizeof(Unit) < sizeof(T) ? sizeof(T) : sizeof(Unit)) UnitAs {
    T number[UNIT_NUMBERS];
};
template <class To, class From> __device__ __forceinline__ void copy_unit(To *to, const From *from) {
    UnitAs<From> read = *(const UnitAs<From> *)from;
    UnitAs<To> converted;
#pragma unroll
    for (u32 i = 0; i < UNIT_NUMBERS; i++) put(converted.number + i, number(read.number[i]));
    *(UnitAs<To> *)to = converted;
}
#else
__device__ __forceinline__ void copy_unit(ELEMENT *to, const ELEMENT *from) { *(Unit *)to = *(const Unit *)from; }
#endif
// Runs of one token in a cell.
constexpr u32 RUNS = PARTS * KV_HEADS;

// Run `run` of token `offset` of the cell of a slot.
__device__ __forceinline__ u64 run_at(u64 slot_bytes, u32 slot, u32 run, u32 offset) {
    return slot * slot_bytes + (u64)(run * BLOCK_TOKENS + offset) * RUN_BYTES;
}
