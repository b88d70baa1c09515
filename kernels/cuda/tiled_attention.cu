// Decode attention in bf16 on tensor cores. It has the arguments, the grid and the parts of `attend`.
//
// The query heads of one KV head, in all tokens of a run, are the rows of a matmul. So a token and its drafts load their KV once, and
// so do the heads that share a latent (MLA). A block takes 32 positions at a time, with an online softmax. Each warp scores eight of
// the positions, then weighs its own rows, and then sums its own elements of all 32 values.

constexpr int TILE = 32;
constexpr int KEY_CHUNKS = (HEAD_DIM + 31) / 32;
// A lane loads so many elements of a value at a time, and a warp eight times as many. Each warp sums VALUE_SLICES such slices.
constexpr int WIDTH = VALUE_DIM > 32 * WARPS ? 8 : 4;
constexpr int VALUE_SLICES = (VALUE_DIM + 8 * WIDTH * WARPS - 1) / (8 * WIDTH * WARPS);

// One row's scores of a tile, which its weights replace. Each lane of a quad has eight positions.
struct TileRow {
    union {
        float scores[8];
        Eight weights;
    } of_lane[4];
    // What the sums of earlier tiles must be multiplied by.
    float shrink;
};

// The tiles of 16 rows that a block takes with drafts. Their queries must fit shared memory, of which a matmul without tensor cores
// needs a part, and their sums must fit registers.
#if __CUDA_ARCH__ >= 800
constexpr int SHARED_BYTES = 44 << 10;
#else
constexpr int SHARED_BYTES = 32 << 10;
#endif
constexpr int SUMS_MAX = 128;
__device__ constexpr int lesser(int a, int b) { return a < b ? a : b; }
constexpr int DRAFT_ROW_TILES =
    lesser(SHARED_BYTES / (KEY_CHUNKS * 64 * sizeof(Eight) + 16 * sizeof(TileRow)), SUMS_MAX / (4 * WIDTH * VALUE_SLICES));

#ifdef FP8_CELLS
// Bytes 1 and 3 of a word, which are FP8 numbers, as two bf16.
//
// Moved into a bf16, the bits of an FP8 number give that number times 2^-120, which is subnormal for the smallest. The PTX ISA leaves
// open what `mma` does with subnormal inputs, and `fma` supports them, so the pair is scaled back here. That is exact.
__device__ __forceinline__ u32 odd_bytes(u32 word) {
#if __CUDA_ARCH__ >= 800
    constexpr u32 REBIAS_PAIR = FP8_REBIAS | FP8_REBIAS >> 16, MINUS_ZEROS = 0x80008000u;
    u32 pair = (word & 0x80008000u) | (word >> 4 & 0x07f007f0u);
    asm("fma.rn.bf16x2 %0, %0, %1, %2;" : "+r"(pair) : "r"(REBIAS_PAIR), "r"(MINUS_ZEROS));
    return pair;
#else
    return __float_as_uint(from_fp8(word >> 8)) >> 16 | __float_as_uint(from_fp8(word >> 24));
#endif
}

// The element of a vector that `key_operand` puts in place `i`.
__device__ constexpr int key_element(int i) { return i / 4 * 4 + i / 2 % 2 + i % 2 * 2; }

__device__ __forceinline__ Eight key_operand(CachedVector key) {
    return {{odd_bytes(key.word[0] << 8), odd_bytes(key.word[0]), odd_bytes(key.word[1] << 8), odd_bytes(key.word[1])}};
}

// Element `j` of each of eight values.
__device__ __forceinline__ Eight value_operand(const CachedVector (&values)[8], int j) {
    Eight eight;
#pragma unroll
    for (int i = 0; i < 4; i++) {
        u32 even = values[2 * i].word[j / 4], odd = values[2 * i + 1].word[j / 4];
        u32 halves = j / 2 % 2 ? even >> 16 | (odd & 0xffff0000u) : (even & 0xffffu) | odd << 16;
        eight.word[i] = odd_bytes(j % 2 ? halves : halves << 8);
    }
    return eight;
}
#else
__device__ constexpr int key_element(int i) { return i; }

__device__ __forceinline__ Eight key_operand(CachedVector key) { return {{key.word[0], key.word[1], key.word[2], key.word[3]}}; }

__device__ __forceinline__ Eight value_operand(const CachedVector (&values)[8], int j) {
    Eight rows[8];
#pragma unroll
    for (int i = 0; i < 8; i++) rows[i] = key_operand(values[i]);
    return column_of(rows, j);
}
#endif

// COUNT elements of a cached vector from `at` on, or zeros from DIM on. Loops pass DIM only if it is no multiple of their STEP.
template <int COUNT, int DIM, int STEP> __device__ __forceinline__ CachedVector load_elements(const u8 *vector, int at) {
    constexpr int WORDS = COUNT * sizeof(Cached) / 4;
    struct __align__(4 * WORDS) Loaded {
        u32 word[WORDS];
    };
    Loaded loaded = DIM % STEP == 0 || at < DIM ? *(const Loaded *)(vector + at * sizeof(Cached)) : Loaded{};

    CachedVector elements{};
#pragma unroll
    for (int i = 0; i < WORDS; i++) elements.word[i] = loaded.word[i];
    return elements;
}

// The rows of one block. Those of a run are numbered by token, and then by the head among those of one KV head.
struct Rows {
    u32 first_token;
    int kv_head, first, count;

    __device__ __forceinline__ u32 token(int row) const { return first_token + (first + row) / SHARING; }
    __device__ __forceinline__ int head(int row) const { return kv_head * SHARING + (first + row) % SHARING; }

    // Where a row leaves this block's part.
    __device__ __forceinline__ float *part(float *parts, int row) const {
        return parts + (((u64)token(row) * gridDim.y + blockIdx.y) * HEADS + head(row)) * LEFT;
    }
};

// Copies the queries of a tile of rows to where each lane finds its operands: [chunk][upper or lower rows][lane].
__device__ __forceinline__ void stage_queries(Eight (&staged)[KEY_CHUNKS][2][32], const ELEMENT *queries, const Rows &rows, int tile) {
    int lane = threadIdx.x % 32;
    for (int item = threadIdx.x / 32; item < 2 * KEY_CHUNKS; item += WARPS) {
        int row = 16 * tile + item % 2 * 8 + lane / 4, at = item / 2 * 32 + lane % 4 * 8;
        float x[8] = {};
        if (row < rows.count && at < HEAD_DIM) {
            const ELEMENT *query = queries + ((u64)rows.token(row) * HEADS + rows.head(row)) * HEAD_DIM;
#pragma unroll
            for (int i = 0; i < 8; i++) x[i] = number(query[at + key_element(i)]);
        }
        staged[item / 2][item % 2][lane] = packed(x);
    }
}

// One row's online softmax, as one lane of its quad has it.
struct Softmax {
    float largest = NOTHING, total = 0.0f;

    // Turns the row's products into weights. Its token sees so many positions of the tile, which may be none.
    __device__ __forceinline__ void weigh(TileRow &row, int seen, float scale, float cap) {
        int lane = threadIdx.x % 4;
        float own[8], now = largest;
#pragma unroll
        for (int i = 0; i < 8; i++) {
            float score = row.of_lane[lane].scores[i] * scale;
            if (cap > 0.0f) score = cap * tanhf(score / cap);
            own[i] = 8 * lane + i < seen ? score : __uint_as_float(0xff800000u);
            now = fmaxf(now, own[i]);
        }
        now = fmaxf(now, __shfl_xor_sync(0xffffffffu, now, 1));
        now = fmaxf(now, __shfl_xor_sync(0xffffffffu, now, 2));
        float shrink = __expf(largest - now);
        largest = now;
        total *= shrink;

        // The total is of the rounded weights, so that they sum to one.
#pragma unroll
        for (int i = 0; i < 8; i++) {
            ELEMENT weight;
            put(&weight, __expf(own[i] - now));
            total += number(weight);
            own[i] = number(weight);
        }
        row.of_lane[lane].weights = packed(own);
        if (lane == 0) row.shrink = shrink;
    }
};

// The blocks of all tokens of a run divide its rows among them, in ROW_TILES tiles for each. So most of them have none.
template <int ROW_TILES>
__device__ __forceinline__ void attend_tiles(const ELEMENT *queries, const u8 *cells, u64 slot_bytes, const u32 *tables, u32 table_len,
                                             const Context *contexts, float scale, float cap, float *parts) {
    Context own = contexts[blockIdx.z];
    int first_row = 16 * ROW_TILES * ((blockIdx.z - own.run_first) * GROUPS + blockIdx.x % GROUPS);
    Rows rows{own.run_first, (int)blockIdx.x / GROUPS, first_row, min(16 * ROW_TILES, (int)own.run_tokens * SHARING - first_row)};

    // The last token of the run sees the most.
    u32 last = own.run_first + own.run_tokens - 1, run_end = contexts[last].end;
    u32 begin = own.first + blockIdx.y * own.part_tokens, end = min(run_end, begin + own.part_tokens);
    if (rows.count <= 0 || begin >= end) return;
    const u32 *table = tables + (table_len ? (u64)last * table_len : tables[last]);
    int warp = threadIdx.x / 32, quad = threadIdx.x % 32 / 4, lane = threadIdx.x % 4;
    int tiles = ROW_TILES == 1 ? 1 : (rows.count + 15) / 16;

    __shared__ Eight staged[ROW_TILES][KEY_CHUNKS][2][32];
    __shared__ u64 offsets[TILE];
    __shared__ TileRow tile_rows[16 * ROW_TILES];
    for (int tile = 0; tile < tiles; tile++) stage_queries(staged[tile], queries, rows, tile);

    // A quad weighs one row in each pass.
    constexpr int PASS_ROWS = THREADS / 4, PASSES = (16 * ROW_TILES + PASS_ROWS - 1) / PASS_ROWS;
    Softmax softmax[PASSES];
    float sum[ROW_TILES][VALUE_SLICES][WIDTH][4] = {};
    for (u32 first = begin; first < end; first += TILE) {
        // Beyond the end a tile repeats the last position, with a weight of zero, so that no load needs a condition.
        __syncthreads();
        if (threadIdx.x < TILE) {
            u32 position = min(first + threadIdx.x, end - 1);
            offsets[threadIdx.x] = run_at(slot_bytes, table[position / BLOCK_TOKENS], rows.kv_head, position % BLOCK_TOKENS);
        }
        __syncthreads();

        const u8 *key = cells + offsets[8 * warp + quad];
        float score[ROW_TILES][4] = {};
#pragma unroll
        for (int c = 0; c < KEY_CHUNKS; c++) {
            Eight column = key_operand(load_elements<8, HEAD_DIM, 32>(key, 32 * c + 8 * lane));
#pragma unroll
            for (int tile = 0; tile < ROW_TILES; tile++) {
                const auto &operands = staged[tile][c];
                if (tile < tiles) multiply(score[tile], operands[0][threadIdx.x % 32], operands[1][threadIdx.x % 32], column);
            }
        }
#pragma unroll
        for (int i = 0; i < 4 * ROW_TILES; i++) {
            if (i / 4 < tiles) tile_rows[i / 2 * 8 + quad].of_lane[warp].scores[2 * lane + i % 2] = score[i / 4][i % 4];
        }
        __syncthreads();

#pragma unroll
        for (int pass = 0; pass < PASSES; pass++) {
            int row = pass * PASS_ROWS + threadIdx.x / 4;
            int seen = row < rows.count ? (int)(min(end, run_end - (last - rows.token(row))) - first) : 0;
            if (row < 16 * tiles) softmax[pass].weigh(tile_rows[row], seen, scale, cap);
        }
        __syncthreads();

        // A lane loads WIDTH elements of eight values. Element j of each is its share of a column of matmul j.
        const u8 *value_cells = cells + run_at(0, 0, (PARTS - 1) * KV_HEADS, 0);
#pragma unroll
        for (int slice = 0; slice < VALUE_SLICES; slice++) {
            int slice_first = 8 * WIDTH * (slice * WARPS + warp);
            if (VALUE_DIM % (8 * WIDTH * WARPS) != 0 && slice_first >= VALUE_DIM) continue;
            CachedVector values[8];
#pragma unroll
            for (int i = 0; i < 8; i++) {
                values[i] = load_elements<WIDTH, VALUE_DIM, 8 * WIDTH>(value_cells + offsets[8 * lane + i], slice_first + WIDTH * quad);
            }
#pragma unroll
            for (int tile = 0; tile < ROW_TILES; tile++) {
                if (tile >= tiles) continue;
                const TileRow &upper = tile_rows[16 * tile + quad], &lower = tile_rows[16 * tile + 8 + quad];
                Eight weights[2] = {upper.of_lane[lane].weights, lower.of_lane[lane].weights};
                float shrink[2] = {upper.shrink, lower.shrink};
#pragma unroll
                for (int j = 0; j < WIDTH; j++) {
#pragma unroll
                    for (int i = 0; i < 4; i++) sum[tile][slice][j][i] *= shrink[i / 2];
                    multiply(sum[tile][slice][j], weights[0], weights[1], value_operand(values, j));
                }
            }
        }
    }

#pragma unroll
    for (int pass = 0; pass < PASSES; pass++) {
        int row = pass * PASS_ROWS + threadIdx.x / 4;
        float total = sum_over<4>(softmax[pass].total);
        if (row >= rows.count || lane != 0) continue;
        rows.part(parts, row)[VALUE_DIM] = softmax[pass].largest;
        rows.part(parts, row)[VALUE_DIM + 1] = total;
    }
#pragma unroll
    for (int half = 0; half < 2 * ROW_TILES; half++) {
        if (8 * half + quad >= rows.count) continue;
        float *left = rows.part(parts, 8 * half + quad);
#pragma unroll
        for (int i = 0; i < 2 * WIDTH * VALUE_SLICES; i++) {
            int slice = i / (2 * WIDTH), at = 8 * WIDTH * (slice * WARPS + warp) + 2 * WIDTH * lane + i % (2 * WIDTH);
            if (at < VALUE_DIM) left[at] = sum[half / 2][slice][i % WIDTH][half % 2 * 2 + i / WIDTH % 2];
        }
    }
}

// For steps with drafts.
extern "C" __global__ void __launch_bounds__(THREADS) attend_drafts(const ELEMENT *queries, const u8 *cells, u64 slot_bytes,
                                                                    const u32 *tables, u32 table_len, const Context *contexts, float scale,
                                                                    float cap, float *parts) {
    attend_tiles<DRAFT_ROW_TILES>(queries, cells, slot_bytes, tables, table_len, contexts, scale, cap, parts);
}

#ifndef ATTEND
// For a latent in steps without. It leaves registers for more blocks.
extern "C" __global__ void __launch_bounds__(THREADS) attend_latent(const ELEMENT *queries, const u8 *cells, u64 slot_bytes,
                                                                    const u32 *tables, u32 table_len, const Context *contexts, float scale,
                                                                    float cap, float *parts) {
    attend_tiles<1>(queries, cells, slot_bytes, tables, table_len, contexts, scale, cap, parts);
}
#endif
