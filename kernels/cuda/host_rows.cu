// Copies rows of a table in mapped host memory to the device. Neighbouring threads read neighbouring words of a row.
//
// `to`: [count][row_words]. An index outside the table gives zeros.

extern "C" __global__ void gather_rows(const u32 *table, u64 rows, u64 row_words, const u64 *indices, u64 count, u32 *to) {
    for (u64 at = blockIdx.x * (u64)blockDim.x + threadIdx.x; at < count * row_words; at += (u64)gridDim.x * blockDim.x) {
        u64 row = indices[at / row_words];
        to[at] = row < rows ? table[row * row_words + at % row_words] : 0;
    }
}
