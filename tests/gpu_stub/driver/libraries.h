// cuBLASLt's matrix product, and enough of cuDNN for its attention to compile. That computes nothing.
#pragma once
#include "memory.h"

using Attributes = std::map<int, i64>;  // a descriptor of cuBLASLt
enum LayoutAttribute { TYPE, ORDER, ROWS, COLUMNS, LEADING, BATCH, BATCH_STRIDE };
enum MatmulAttribute { COMPUTE_TYPE, SCALE_TYPE, TRANSPOSE_A = 3, TRANSPOSE_B, EPILOGUE = 7, BIAS };
enum Epilogue { PLAIN = 1, RELU = 2, ADD_BIAS = 4 };
constexpr int FAST_TF32 = 77;

inline Type cuda_type(int number) { return std::map<int, Type>{{0, F32}, {1, F64}, {2, F16}, {14, BF16}}.at(number); }

API cublasCreate_v2(void **out) { return give(out, new char); }
API cublasLtCreate(void **out) { return give(out, new char); }

API cublasLtMatrixLayoutCreate(Attributes **out, int type, i64 rows, i64 columns, i64 leading) {
  return give(out, new Attributes{{TYPE, type}, {ROWS, rows}, {COLUMNS, columns}, {LEADING, leading}, {BATCH, 1}});
}

API cublasLtMatmulDescCreate(Attributes **out, int compute_type, int scale_type) {
  return give(out, new Attributes{{COMPUTE_TYPE, compute_type}, {SCALE_TYPE, scale_type}});
}

API cublasLtMatrixLayoutSetAttribute(Attributes &x, int key, void *value, u64 size) { return copy_bytes(&x[key], value, size); }
API cublasLtMatmulDescSetAttribute(Attributes &x, int key, void *value, u64 size) { return copy_bytes(&x[key], value, size); }
API cublasLtMatrixLayoutGetAttribute(Attributes &x, int key, void *out, u64 size) { return copy_bytes(out, &x[key], size); }
API cublasLtMatmulDescGetAttribute(Attributes &x, int key, void *out, u64 size) { return copy_bytes(out, &x[key], size); }

API cublasLtMatmulAlgoGetHeuristic(void *, void *, void *, void *, void *, void *, void *, int, void *algorithms, int *count) {
  memset(algorithms, 0, 96);
  return give(count, 1);
}

struct Matrices {
  void *data;
  Type type;
  i64 count, rows, columns, batch_stride, row_stride = 1, column_stride;

  Matrices(void *data, Attributes x, bool transpose = false)
      : data(data), type(cuda_type(x[TYPE])), count(x[BATCH]), rows(x[ROWS]), columns(x[COLUMNS]),
        batch_stride(x[BATCH_STRIDE]), column_stride(x[LEADING]) {
    if (bool(x[ORDER]) != transpose) std::swap(row_stride, column_stride);
    if (transpose) std::swap(rows, columns);
  }

  i64 index(i64 n, i64 i, i64 j) const { return n * batch_stride + i * row_stride + j * column_stride; }
  double at(i64 n, i64 i, i64 j) const { return type.decode(type.load(data, index(n, i, j))); }

  vector<double> row_major(i64 n, Type precision) const {
    vector<double> x;
    for (i64 i = 0; i < rows; i++)
      for (i64 j = 0; j < columns; j++) x.push_back(precision.decode(precision.encode(at(n, i, j))));
    return x;
  }
};

API cublasLtMatmul(void *, const Attributes &descriptor, void *alpha_at, void *a_at, Attributes &a_layout, void *b_at, Attributes &b_layout,
                   void *beta_at, void *c_at, Attributes &c_layout, void *d_at, Attributes &d_layout) {
  Attributes op = descriptor;
  const Matrices a(a_at, a_layout, op[TRANSPOSE_A]), b(b_at, b_layout, !op[TRANSPOSE_B]), c(c_at, c_layout), d(d_at, d_layout);
  const Type scale = cuda_type(op[SCALE_TYPE]), precision = op[COMPUTE_TYPE] == FAST_TF32 ? TF32 : F64;
  const double alpha = scale.decode(scale.load(alpha_at)), beta = scale.decode(scale.load(beta_at));
  const i64 depth = a.columns, epilogue = op[EPILOGUE];
  if (is_too_large(d.count * d.rows * d.columns * depth / 16)) return discard(d.data, d.count * d.rows * d.columns * d.type.bytes());
  if (epilogue & ~(PLAIN | RELU | ADD_BIAS)) return INVALID_VALUE;
  for (i64 n = 0; n < d.count; n++) {
    const vector<double> left = a.row_major(n, precision), right = b.row_major(n, precision);
    for (i64 i = 0; i < d.rows; i++)
      for (i64 j = 0; j < d.columns; j++) {
        double x = 0;
        for (i64 k = 0; k < depth; k++) x += left[i * depth + k] * right[j * depth + k];
        x = alpha * x + (beta ? beta * c.at(n, i, j) : 0);
        if (epilogue & ADD_BIAS) x += d.type.decode(d.type.load((void *)op[BIAS], i));
        d.type.store(d.data, d.index(n, i, j), d.type.encode(epilogue & RELU ? fmax(x, 0) : x));
      }
  }
  return OK;
}

extern "C" u64 cudnnGetVersion() { return 92700; }
extern "C" const char *cudnnGetErrorString() { return "refused by the stub"; }
API cudnnGetProperty(int key, int *out) { return give(out, std::array{9, 99, 0}[key]); }
API cudnnCreate(void **out) { return give(out, new char); }
API cudnnBackendCreateDescriptor(int, void **out) { return give(out, new char); }
API cudaStreamIsCapturing(Stream *, int *out) { return give(out, 1); }  // which makes cuDNN skip its warm-up

// Describes one engine, without knobs, notes or a workspace.
API cudnnBackendGetAttribute(void *, int key, int type, i64 capacity, i64 *count, void *out) {
  const int knob_choices = 302, engine_attributes = 13, engine_index = 1301, int64 = 3, int32 = 23, text = 24;
  if (out && capacity) memset(out, 0, type == int64 ? 8 : type == int32 ? 4 : type == text);
  return give(count, key == engine_index || (key / 100 != engine_attributes && key != knob_choices));
}
