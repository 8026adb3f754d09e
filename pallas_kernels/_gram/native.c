/* A matrix times its transpose, for CPUs, where XLA computes both halves; reference.py says what comes out.

   An item is a block of the lower half, which it also writes to the upper one. A block on the diagonal adds up the squares of
   its rows as well. Every sum is taken by one thread in a fixed order, so any number of threads gives the same bits. */

#include "_matrices.h"

enum { BLOCK = 192, DEPTH = 192 }; /* BLOCK as in __init__.py; a block and its two factors fit 512 KB of cache */

static int64_t blocks_of(const Call *call) {
  int64_t side = dimension(result(call, 1), -2);
  return side * (side + 1) / 2;
}

/* Rows of g from `top` on, and `depth` of their entries from `first` on, as one panel after the other. */
static void to_panels(float *panels, Matrix g, int64_t top, int64_t rows, int64_t first, int64_t depth) {
  for (int64_t i = 0; i < rows; i += PANEL)
    to_panel(panels + i * depth, (Matrix){g.at + (top + i) * g.down + first * g.across, g.across, g.down}, depth, rows - i);
}

static void write_squares(float *squares, const float *panels, int64_t rows, int64_t depth) {
  for (int64_t k = 0; k < depth; k++) {
    f8 low = {0}, high = {0};
    for (int64_t i = 0; i < rows; i += PANEL) {
      const f8 *x = (const f8 *)(panels + i * depth + k * PANEL);
      low += x[0] * x[0], high += x[1] * x[1];
    }
    squares[k] = sum_of(low + high);
  }
}

static void block(const Call *call, int64_t item) {
  int64_t n = dimension(result(call, 0), -1), m = dimension(result(call, 1), -1);
  int64_t matrix = item / blocks_of(call), row = 0, column = item % blocks_of(call);
  while (column > row) column -= ++row;
  int64_t top = row * BLOCK, left = column * BLOCK, rows = least(BLOCK, n - top), columns = least(BLOCK, n - left);
  bool is_tall = dimension(argument(call, 0), -2) > n, on_diagonal = row == column;
  Matrix g = {floats(call, 0) + matrix * n * m, is_tall ? 1 : m, is_tall ? n : 1};
  float *sums = scratch(BLOCK * (BLOCK + 2 * DEPTH)), *a = sums + BLOCK * BLOCK, *b = on_diagonal ? a : a + BLOCK * DEPTH;

  for (int64_t first = 0; first < m; first += DEPTH) {
    int64_t depth = least(DEPTH, m - first);
    to_panels(a, g, top, rows, first, depth);
    if (on_diagonal) write_squares(written(call, 1) + (matrix * parts(n, BLOCK) + row) * m + first, a, rows, depth);
    else to_panels(b, g, left, columns, first, depth);
    for (int64_t j = 0; j < columns; j += PANEL)
      for (int64_t i = on_diagonal ? j : 0; i < rows; i += PANEL)
        times_panel(sums + j * BLOCK + i * PANEL, PANEL, (Matrix){a + i * depth, 1, PANEL}, b + j * depth, PANEL, depth, first);
  }

  float *products = written(call, 0) + matrix * n * n;
  for (int64_t j = 0; j < columns; j += PANEL) {
    int64_t i = on_diagonal ? j : 0, width = least(PANEL, columns - j);
    const float *panel = sums + j * BLOCK + i * PANEL;
    copy(products + (top + i) * n + left + j, n, (Matrix){panel, PANEL, 1}, rows - i, width);
    copy(products + (left + j) * n + top + i, n, (Matrix){panel, 1, PANEL}, width, rows - i);
  }
  release_scratch(sums);
}

HANDLER(_gram_blocks, block, count_before(argument(call, 0), -2) * blocks_of(call), BLOCK * dimension(result(call, 1), -1))
