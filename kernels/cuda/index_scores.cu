// An indexer's score of each key for each token: the sum over heads of weight * relu(query . key). Keys are read in their pages, and
// no head's score leaves the registers. The macro INDEX_DIM is the length of a key.
//
// A warp keeps some keys in registers, and passes the queries of its block's tokens over them, eight heads at a time.

constexpr int CHUNKS = (INDEX_DIM + 31) / 32;
// Tiles of 16 keys that a warp keeps, in at most 128 registers of each lane.
constexpr int FITTING_TILES = 128 / (2 * CHUNKS * EIGHT_WORDS);
constexpr int TILES = FITTING_TILES > 4 ? 4 : FITTING_TILES < 1 ? 1 : FITTING_TILES;

// `queries`: [tokens][heads][INDEX_DIM]. `weights`: [tokens][heads]. `scores`: [tokens][width], of which a token gets those of its
// complete entries. `ranges`: [2][tokens], where those begin and end.
// Block (x, y) takes `each` tokens from `y * each` on, and every gridDim.x-th run of their keys, so any gridDim.x is right.
extern "C" __global__ void __launch_bounds__(THREADS) index_scores(Entries keys, Tokens tokens, const ELEMENT *queries,
                                                                   const float *weights, u32 heads, u32 each, u32 width, float *scores,
                                                                   int *ranges) {
    int quad = threadIdx.x % 32 / 4, lane = threadIdx.x % 4;
    u32 begin = blockIdx.y * each, end = min(tokens.count, begin + each), longest = 0;
    for (u32 token = begin; token < end; token++) {
        u32 length = min(width, tokens.end(token) / keys.ratio);
        longest = max(longest, length);
        if (blockIdx.x == 0 && threadIdx.x == 0) {
            ranges[token] = 0;
            ranges[tokens.count + token] = length;
        }
    }
    for (u32 first = (blockIdx.x * WARPS + threadIdx.x / 32) * 16 * TILES; first < longest; first += gridDim.x * WARPS * 16 * TILES) {
        Eight key[2 * TILES][CHUNKS] = {};
        int loaded_start = -1;
        u32 loaded_length = 0;
        // The last token of a sequence comes first, because it sees all keys that the others do.
        for (u32 token = end; token-- > begin;) {
            u32 length = min(width, tokens.end(token) / keys.ratio);
            if (first >= length) continue;
            if (keys.starts[token] != loaded_start || length > loaded_length) {
                loaded_start = keys.starts[token];
                loaded_length = length;
#pragma unroll
                for (int row = 0; row < 2 * TILES; row++) {
                    u32 index = first + 8 * row + quad;
                    const Cached *own = index < length ? keys.at(token, index) : nullptr;
#pragma unroll
                    for (int c = 0; c < CHUNKS; c++) key[row][c] = load_eight(own, 32 * c + 8 * lane, INDEX_DIM);
                }
            }
            float score[2 * TILES] = {};
            for (u32 head = 0; head < heads; head += 8) {
                u64 at = (u64)token * heads + head;
                const ELEMENT *query = head + quad < heads ? queries + (at + quad) * INDEX_DIM : nullptr;
                float even = head + 2 * lane < heads ? weights[at + 2 * lane] : 0.0f;
                float odd = head + 2 * lane + 1 < heads ? weights[at + 2 * lane + 1] : 0.0f;
                Eight column[CHUNKS];
#pragma unroll
                for (int c = 0; c < CHUNKS; c++) column[c] = load_eight(query, 32 * c + 8 * lane, INDEX_DIM);
                float sum[TILES][4] = {};
#pragma unroll
                for (int c = 0; c < CHUNKS; c++) {
#pragma unroll
                    for (int tile = 0; tile < TILES; tile++) multiply(sum[tile], key[2 * tile][c], key[2 * tile + 1][c], column[c]);
                }
#pragma unroll
                for (int row = 0; row < 2 * TILES; row++) {
                    score[row] += even * fmaxf(sum[row / 2][row % 2 * 2], 0.0f) + odd * fmaxf(sum[row / 2][row % 2 * 2 + 1], 0.0f);
                }
            }
#pragma unroll
            for (int row = 0; row < 2 * TILES; row++) {
                float total = sum_over<4>(score[row]);
                u32 index = first + 8 * row + quad;
                bool is_seen = (index + 1) * keys.ratio > tokens.first(token);
                if (lane == row % 4 && index < length) scores[(u64)token * width + index] = is_seen ? total : NOTHING;
            }
        }
    }
}
