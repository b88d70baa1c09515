// The calls of cuBLAS that LibTorch makes, as plain loops that sum in f32. Their arguments are those of cublas_api.h and cublasLt.h.

#include <vector>

#include "driver.h"
#include "values.h"

namespace {

// cudaDataType.
constexpr int F32 = 0, BF16 = 14;

// In columns, `lead` numbers apart.
struct Matrix {
    const void *first;
    int type, lead, is_transposed;

    float get(size_t row, size_t column) const {
        if (type == F32) return on_host((float *)first)[index(row, column)];
        return as_f32(u64(on_host((u16 *)first)[index(row, column)]) << 16);
    }

    void set(size_t row, size_t column, float x) const {
        if (type == F32) {
            on_host((float *)first)[index(row, column)] = x;
        } else {
            on_host((u16 *)first)[index(row, column)] = to_bf16(x);
        }
    }

    size_t index(size_t row, size_t column) const { return is_transposed ? row * lead + column : column * lead + row; }

    Matrix advanced(size_t numbers) const { return {(char *)first + numbers * (type == F32 ? 4 : 2), type, lead, is_transposed}; }

    bool is_usable() const { return (size_t(first) & PTX_DEVICE_BIT) && (type == F32 || type == BF16); }
};

// out = alpha a b + beta c + bias, where a is [m, k] and b is [k, n].
struct Matmul {
    int m, n, k;
    float alpha, beta;
    Matrix a, b, c, out = c, bias = {};

    void run() const {
        if (!a.is_usable() || !b.is_usable() || !out.is_usable()) give_up("cuBLAS got host memory, or a type other than f32 and bf16");
        std::vector<float> columns(size_t(n) * k), row(k);
        for (int j = 0; j < n; j++) {
            for (int i = 0; i < k; i++) columns[size_t(j) * k + i] = b.get(i, j);
        }

        for (int r = 0; r < m; r++) {
            for (int i = 0; i < k; i++) row[i] = a.get(r, i);
            for (int j = 0; j < n; j++) {
                const float *column = &columns[size_t(j) * k];
                float sum = 0;
#pragma omp simd reduction(+ : sum)
                for (int i = 0; i < k; i++) sum += row[i] * column[i];
                // With a beta of 0, c may be unwritten.
                out.set(r, j, alpha * sum + (beta ? beta * c.get(r, j) : 0) + (bias.first ? bias.get(r, 0) : 0));
            }
        }
    }
};

// Solves a x = alpha b in the place of b, for a triangular a. From the right side it is the same with both transposed.
struct Solve {
    int is_right, is_upper, is_transposed, has_unit_diagonal, m, n;
    float alpha;
    int a_lead, b_lead;

    void run(const void *a_first, void *b_first) const {
        Matrix a{a_first, F32, a_lead, !is_transposed != !is_right};
        Matrix b{b_first, F32, b_lead, is_right};
        int rows = is_right ? n : m, columns = is_right ? m : n;
        auto nth = [&](int i) { return is_upper != a.is_transposed ? rows - 1 - i : i; };

        for (int j = 0; j < columns; j++) {
            for (int i = 0; i < rows; i++) {
                float x = alpha * b.get(nth(i), j);
                for (int earlier = 0; earlier < i; earlier++) x -= a.get(nth(i), nth(earlier)) * b.get(nth(earlier), j);
                b.set(nth(i), j, has_unit_diagonal ? x : x / a.get(nth(i), nth(i)));
            }
        }
    }
};

// The real cuBLASLt keeps the descriptors, and is asked for their attributes.
template <class T> T attribute(const char *getter, void *descriptor, int which) {
    static void *library = dlopen("libcublasLt.so.13", RTLD_NOW);
    T value{};
    size_t written;
    ((int (*)(void *, int, void *, size_t, size_t *))dlsym(library, getter))(descriptor, which, &value, sizeof value, &written);
    return value;
}

enum LayoutAttribute { TYPE = 0, ROWS = 2, COLUMNS = 3, LEAD = 4 };
enum MatmulAttribute { TRANSPOSES_A = 3, TRANSPOSES_B = 4, EPILOGUE = 7, BIAS = 8 };
enum Epilogue { NO_EPILOGUE = 1, BIAS_EPILOGUE = 4 };

template <class T> T of_layout(void *layout, LayoutAttribute which) { return attribute<T>("cublasLtMatrixLayoutGetAttribute", layout, which); }

template <class T> T of_matmul(void *how, MatmulAttribute which) { return attribute<T>("cublasLtMatmulDescGetAttribute", how, which); }

Matrix described(void *first, void *layout, int is_transposed) {
    return {first, of_layout<int>(layout, TYPE), int(of_layout<i64>(layout, LEAD)), is_transposed};
}

}  // namespace

extern "C" {

int cublasGemmEx(void *handle, int ta, int tb, int m, int n, int k, float *alpha, void *a, int a_type, int lda, void *b, int b_type, int ldb,
                 float *beta, void *c, int c_type, int ldc) {
    Matmul matmul{m, n, k, *alpha, *beta, {a, a_type, lda, ta}, {b, b_type, ldb, tb}, {c, c_type, ldc}};
    return submit(NULL_DEVICE(handle), [=] { matmul.run(); });
}

int cublasSgemm_v2(void *handle, int ta, int tb, int m, int n, int k, float *alpha, void *a, int lda, void *b, int ldb, float *beta, void *c,
                   int ldc) {
    return cublasGemmEx(handle, ta, tb, m, n, k, alpha, a, F32, lda, b, F32, ldb, beta, c, F32, ldc);
}

int cublasSgemv_v2(void *handle, int ta, int m, int n, float *alpha, void *a, int lda, void *x, int x_step, float *beta, void *y, int y_step) {
    Matmul matmul{ta ? n : m, 1, ta ? m : n, *alpha, *beta, {a, F32, lda, ta}, {x, F32, x_step, true}, {y, F32, y_step, true}};
    return submit(NULL_DEVICE(handle), [=] { matmul.run(); });
}

int cublasGemmStridedBatchedEx(void *handle, int ta, int tb, int m, int n, int k, float *alpha, void *a, int a_type, int lda, size_t a_step,
                               void *b, int b_type, int ldb, size_t b_step, float *beta, void *c, int c_type, int ldc, size_t c_step,
                               int count) {
    Matmul first{m, n, k, *alpha, *beta, {a, a_type, lda, ta}, {b, b_type, ldb, tb}, {c, c_type, ldc}};
    return submit(NULL_DEVICE(handle), [=] {
        for (int i = 0; i < count; i++) {
            Matmul{m, n, k, first.alpha, first.beta, first.a.advanced(i * a_step), first.b.advanced(i * b_step), first.c.advanced(i * c_step)}.run();
        }
    });
}

int cublasSgemmStridedBatched(void *handle, int ta, int tb, int m, int n, int k, float *alpha, void *a, int lda, size_t a_step, void *b,
                              int ldb, size_t b_step, float *beta, void *c, int ldc, size_t c_step, int count) {
    return cublasGemmStridedBatchedEx(handle, ta, tb, m, n, k, alpha, a, F32, lda, a_step, b, F32, ldb, b_step, beta, c, F32, ldc, c_step, count);
}

// The lists of matrices are on the device, so they are read when the work runs.
int cublasGemmBatchedEx(void *handle, int ta, int tb, int m, int n, int k, float *alpha, void **a, int a_type, int lda, void **b, int b_type,
                        int ldb, float *beta, void **c, int c_type, int ldc, int count) {
    return submit(NULL_DEVICE(handle), [=, alpha = *alpha, beta = *beta] {
        for (int i = 0; i < count; i++) {
            Matmul{m, n, k, alpha, beta, {on_host(a)[i], a_type, lda, ta}, {on_host(b)[i], b_type, ldb, tb}, {on_host(c)[i], c_type, ldc}}.run();
        }
    });
}

int cublasStrsm_v2(void *handle, int side, int fill, int ta, int diagonal, int m, int n, float *alpha, void *a, int lda, void *b, int ldb) {
    Solve solve{side, fill, ta, diagonal, m, n, *alpha, lda, ldb};
    return submit(NULL_DEVICE(handle), [=] { solve.run(a, b); });
}

int cublasStrsmBatched(void *handle, int side, int fill, int ta, int diagonal, int m, int n, float *alpha, void **a, int lda, void **b, int ldb,
                       int count) {
    Solve solve{side, fill, ta, diagonal, m, n, *alpha, lda, ldb};
    return submit(NULL_DEVICE(handle), [=] {
        for (int i = 0; i < count; i++) solve.run(on_host(a)[i], on_host(b)[i]);
    });
}

int cublasLtMatmul(void *handle, void *how, float *alpha, void *a, void *a_layout, void *b, void *b_layout, float *beta, void *c,
                   void *c_layout, void *out, void *out_layout, void *algorithm, void *workspace, size_t workspace_bytes, void *stream) {
    int epilogue = of_matmul<int>(how, EPILOGUE);
    if (epilogue != NO_EPILOGUE && epilogue != BIAS_EPILOGUE) give_up("cuBLAS got an epilogue other than a bias");

    Matmul matmul{int(of_layout<i64>(out_layout, ROWS)), int(of_layout<i64>(out_layout, COLUMNS)), 0, *alpha, *beta};
    matmul.a = described(a, a_layout, of_matmul<int>(how, TRANSPOSES_A));
    matmul.b = described(b, b_layout, of_matmul<int>(how, TRANSPOSES_B));
    matmul.c = described(c, c_layout, false);
    matmul.out = described(out, out_layout, false);
    matmul.k = of_layout<i64>(a_layout, matmul.a.is_transposed ? ROWS : COLUMNS);
    matmul.bias = {of_matmul<void *>(how, BIAS), matmul.out.type};

    int error = NULL_DEVICE(handle, how, alpha, a, a_layout, b, b_layout, beta, c, c_layout, out, out_layout, algorithm, workspace,
                            workspace_bytes, stream);
    return submit(error, [=] { matmul.run(); });
}
}
