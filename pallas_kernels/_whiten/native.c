/* A whole step of whitening for matrices that fit a core's cache; scape_jax/_whiten/transformation.py has the equations.

   An item is one matrix, so any number of threads gives the same bits. */

#include <math.h>

#include "_matrices.h"

enum { GRADIENT, FACTOR, ROOT, COLUMNS, SETTINGS }; /* the arguments; the first four are also the results */

typedef struct {
  float renews, decay, eps, column_decay, column_eps, floor, margin, stretches[];
} Settings; /* as in __init__.py */

/* A matrix of the kernel's own, whose rows are filled up with zeros to whole panels. */
typedef struct {
  float *at;
  int64_t rows, columns, down;
} Padded;

#define VECTOR(x, i, j) (*(f8 *)((x).at + (i) * (x).down + (j)))
#define DIAGONAL(x, i) (x).at[(i) * ((x).down + 1)]
#define EACH_VECTOR(x) for (int64_t i = 0; i < (x).rows; i++) for (int64_t j = 0; j < (x).columns; j += 8)

static Padded zeros(int64_t rows, int64_t columns) {
  int64_t down = (parts(columns, PANEL) | 1) * PANEL; /* odd, so that a column spreads over the sets of the cache */
  return (Padded){memset(scratch(rows * down), 0, 4 * rows * down), rows, columns, down};
}

INLINE Matrix upright(Padded x) { return (Matrix){x.at, x.down, 1}; }
INLINE Matrix transposed(Padded x) { return (Matrix){x.at, 1, x.down}; }

static Padded padded(Matrix from, int64_t rows, int64_t columns) {
  Padded x = zeros(rows, columns);
  copy(x.at, x.down, from, rows, columns);
  return x;
}

static float norm_of(Padded x) {
  double total = 0;
  for (int64_t i = 0; i < x.rows; i++) {
    f8 sums = {0};
    for (int64_t j = 0; j < x.columns; j += 8) sums += VECTOR(x, i, j) * VECTOR(x, i, j);
    total += sum_of(sums);
  }
  return sqrt(total);
}

/* x <- times x + plus I */
static void scale_and_shift(Padded x, float times, float plus) {
  EACH_VECTOR(x) VECTOR(x, i, j) *= times;
  for (int64_t i = 0; i < x.rows; i++) DIAGONAL(x, i) += plus;
}

/* c <- a b, where c may be b. */
static void multiply(Padded c, Padded a, Padded b) {
  float *panel = scratch(b.rows * PANEL);
  for (int64_t j = 0; j < b.columns; j += PANEL) {
    to_panel(panel, (Matrix){b.at + j, b.down, 1}, b.rows, PANEL);
    times_panel(c.at + j, c.down, upright(a), panel, a.rows, b.rows, false);
  }
  release_scratch(panel);
}

/* g g^T, whose upper half is a copy of the lower one. */
static Padded gram(Padded g) {
  enum { DEPTH = 256 };
  int64_t n = g.rows;
  Padded c = zeros(n, n);
  float *panel = scratch(DEPTH * PANEL);
  for (int64_t j = 0; j < n; j += PANEL) {
    float *corner = &DIAGONAL(c, j);
    for (int64_t first = 0; first < g.columns; first += DEPTH) {
      Padded part = {g.at + j * g.down + first, n - j, least(DEPTH, g.columns - first), g.down};
      to_panel(panel, transposed(part), part.columns, part.rows);
      times_panel(corner, c.down, upright(part), panel, part.rows, part.columns, true);
    }
    if (j + PANEL < n) copy(corner + PANEL, c.down, (Matrix){corner + PANEL * c.down, 1, c.down}, PANEL, n - j - PANEL);
  }
  release_scratch(panel);
  return c;
}

/* `inverse_root` of scape_jax/_whiten/roots.py, by products, as bfloat16. */
static void write_root(uint16_t *into, const float *factor, int64_t n, const Settings *settings, int64_t steps) {
  Padded y = padded((Matrix){factor, n, 1}, n, n), inverse = zeros(n, n), change = zeros(n, n);
  float norm = norm_of(y), trace = 0;
  for (int64_t i = 0; i < n; i++) trace += DIAGONAL(y, i), DIAGONAL(inverse, i) = 1;
  float damping = settings->eps * trace / n + settings->floor * norm, bound = settings->margin * (norm + damping);
  if (norm > 0) scale_and_shift(y, 1 / bound, damping / bound);
  for (int64_t step = 0; norm > 0 && step < steps; step++) {
    float stretch = settings->stretches[step];
    if (step) multiply(change, inverse, y);
    else copy(change.at, change.down, upright(y), n, n);
    scale_and_shift(change, -stretch * stretch * stretch / 2, 3 * stretch / 2);
    if (step) multiply(inverse, change, inverse);
    else copy(inverse.at, inverse.down, upright(change), n, n);
    if (step + 1 < steps) multiply(change, y, change);
    Padded spare = y;
    y = change, change = spare;
  }
  for (int64_t i = 0; i < n; i++)
    for (int64_t j = 0; j < n; j++) into[i * n + j] = to_bfloat16(inverse.at[i * inverse.down + j]);
  release_scratch(y.at), release_scratch(inverse.at), release_scratch(change.at);
}

/* g <- P g / norm, in which rows without a gradient stay zero. */
static void even_rows(Padded g, float norm, const uint16_t *halves, Padded products) {
  int64_t n = g.rows;
  Padded p = zeros(n, n);
  for (int64_t i = 0; i < n; i++) {
    float scale = DIAGONAL(products, i) > 0 ? 1 / norm : 0;
    for (int64_t j = 0; j < n; j++) p.at[i * p.down + j] = scale * (Word){.bits = (uint32_t)halves[i * n + j] << 16}.number;
  }
  multiply(g, p, g);
  release_scratch(p.at);
}

static float total_of(const float *x, int64_t n) {
  double total = 0;
  for (int64_t i = 0; i < n; i += 8) total += sum_of(load(x, i, n, 0));
  return total;
}

static void even_columns(Padded g, const float *columns, float eps) {
  int64_t m = g.columns;
  float mean = total_of(columns, m) / m;
  if (!(mean > 0)) return;
  Padded scales = zeros(1, m);
  EACH_VECTOR(scales) VECTOR(scales, 0, j) = 1 / root(load(columns, j, m, 0) / mean + eps);
  EACH_VECTOR(g) VECTOR(g, i, j) *= VECTOR(scales, 0, j);
  release_scratch(scales.at);
}

/* sums <- decay sums + x / total */
static void add_to(float *sums, float decay, Padded x, float total) {
  int64_t n = x.columns;
  EACH_VECTOR(x) store(sums + i * n, j, n, decay * load(sums + i * n, j, n, 0) + VECTOR(x, i, j) / total);
}

/* An item's part of a result, which begins as that of the argument. */
static void *carried(const Call *call, int number, int64_t item, int64_t bytes) {
  char *to = (char *)result(call, number)->data + item * bytes, *from = (char *)argument(call, number)->data + item * bytes;
  return to == from ? to : memcpy(to, from, bytes);
}

static void whiten(const Call *call, int64_t item) {
  int64_t n = dimension(argument(call, FACTOR), -1), m = dimension(argument(call, COLUMNS), -1);
  int64_t worker = item / dimension(argument(call, FACTOR), -3), numbers = dimension(argument(call, SETTINGS), -1);
  const Settings *settings = (const Settings *)(floats(call, SETTINGS) + worker * numbers);
  float *gradient = carried(call, GRADIENT, item, 4 * n * m), *factor = carried(call, FACTOR, item, 4 * n * n);
  float *columns = carried(call, COLUMNS, item, 4 * m);
  uint16_t *halves = carried(call, ROOT, item, 2 * n * n);
  bool is_tall = dimension(argument(call, GRADIENT), -2) > n;

  Padded g = padded((Matrix){gradient, is_tall ? 1 : m, is_tall ? n : 1}, n, m), products = gram(g), squares = zeros(1, m);
  EACH_VECTOR(g) VECTOR(squares, 0, j) += VECTOR(g, i, j) * VECTOR(g, i, j);
  float total = total_of(squares.at, m);
  bool is_usable = total > 0 && isfinite(total);
  if (is_usable) add_to(factor, settings->decay, products, total);
  if (settings->renews) write_root(halves, factor, n, settings, numbers - sizeof(Settings) / 4);
  if (is_usable) {
    even_rows(g, sqrtf(total), halves, products);
    even_columns(g, columns, settings->column_eps);
    add_to(columns, settings->column_decay, squares, total);
    float own = norm_of(g);
    if (own > 0) {
      scale_and_shift(g, sqrtf(total) / own, 0);
      if (is_tall) copy(gradient, n, transposed(g), m, n);
      else copy(gradient, m, upright(g), n, m);
    }
  }
  release_scratch(g.at), release_scratch(products.at), release_scratch(squares.at);
}

/* The products make an entry cost about as much as 16 do in a plain pass. */
HANDLER(_whiten_step, whiten, count_before(argument(call, GRADIENT), -2),
        16 * dimension(argument(call, GRADIENT), -2) * dimension(argument(call, GRADIENT), -1))
