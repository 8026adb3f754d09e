/* Products and copies of matrices that fit the cache, for CPU kernels. */

#include "_native.h"

enum { PANEL = 16, TILE = 6 }; /* a tile of 6 x 16 sums fills 12 of the 16 registers */

/* A matrix whose entry (i, j) is at[i * down + j * across]. */
typedef struct {
  const float *at;
  int64_t down, across;
} Matrix;

INLINE void tile(int rows, float *c, int64_t down, Matrix a, const f8 *b, int64_t depth, bool add) {
  f8 sums[TILE][2];
  UNROLLED for (int i = 0; i < rows; i++) sums[i][0] = sums[i][1] = (f8){0};
  for (const f8 *end = b + 2 * depth; b < end; b += 2, a.at += a.across)
    UNROLLED for (int i = 0; i < rows; i++) sums[i][0] += a.at[i * a.down] * b[0], sums[i][1] += a.at[i * a.down] * b[1];
  UNROLLED for (int i = 0; i < rows; i++, c += down) {
    if (add) sums[i][0] += ((f8 *)c)[0], sums[i][1] += ((f8 *)c)[1];
    ((f8 *)c)[0] = sums[i][0], ((f8 *)c)[1] = sums[i][1];
  }
}

/* c (rows, PANEL), whose rows lie `down` apart, = or += a (rows, depth) b (depth, PANEL). */
__attribute__((noinline))
static void times_panel(void *into, int64_t down, Matrix a, const void *b, int64_t rows, int64_t depth, bool add) {
  float *c = into;
  for (int n; rows; rows -= n, c += n * down, a.at += n * a.down)
    if (rows >= TILE && rows != 8) tile(n = TILE, c, down, a, b, depth, add);
    else if (rows >= 4) tile(n = 4, c, down, a, b, depth, add);
    else tile(n = 1, c, down, a, b, depth, add);
}

INLINE void transpose_8x8(float *to, int64_t to_down, const float *from, int64_t from_down) {
  f8 v[8], w[8];
  UNROLLED for (int i = 0; i < 8; i++) v[i] = *(const f8 *)(from + i * from_down);
  UNROLLED for (int i = 0; i < 8; i += 2)
    w[i] = MIX(v[i], v[i + 1], 0, 8, 1, 9, 4, 12, 5, 13), w[i + 1] = MIX(v[i], v[i + 1], 2, 10, 3, 11, 6, 14, 7, 15);
  UNROLLED for (int i = 0; i < 4; i++) {
    f8 a = w[i / 2 * 4 + i % 2], b = w[i / 2 * 4 + i % 2 + 2];
    v[2 * i] = MIX(a, b, 0, 1, 8, 9, 4, 5, 12, 13), v[2 * i + 1] = MIX(a, b, 2, 3, 10, 11, 6, 7, 14, 15);
  }
  UNROLLED for (int i = 0; i < 4; i++) {
    *(f8 *)(to + i * to_down) = MIX(v[i], v[i + 4], 0, 1, 2, 3, 8, 9, 10, 11);
    *(f8 *)(to + (i + 4) * to_down) = MIX(v[i], v[i + 4], 4, 5, 6, 7, 12, 13, 14, 15);
  }
}

/* Copies a matrix, whose rows or columns are contiguous, into rows that lie `down` apart. */
__attribute__((noinline))
static void copy(void *into, int64_t down, Matrix x, int64_t rows, int64_t columns) {
  float *to = into;
  int64_t whole_columns = columns & ~7, whole_rows = x.across == 1 ? rows : rows & ~7;
  for (int64_t i = 0; i < whole_rows; i += x.across == 1 ? 1 : 8)
    for (int64_t j = 0; j < whole_columns; j += 8)
      if (x.across == 1) *(f8 *)(to + i * down + j) = *(const f8 *)(x.at + i * x.down + j);
      else transpose_8x8(to + i * down + j, down, x.at + i + j * x.across, x.across);
  for (int64_t i = whole_columns == columns ? whole_rows : 0; i < rows; i++)
    for (int64_t j = i < whole_rows ? whole_columns : 0; j < columns; j++) to[i * down + j] = x.at[i * x.down + j * x.across];
}

/* The first columns of a matrix as a panel (depth, PANEL), filled up with zeros. */
static void to_panel(void *panel, Matrix x, int64_t depth, int64_t columns) {
  if (columns < PANEL) memset(panel, 0, 4 * PANEL * depth);
  copy(panel, PANEL, x, depth, least(columns, PANEL));
}
