/* The parts of a decoder that XLA's CPU backend is slow at; reference.py says what they compute.

   Every sum is taken by one thread in a fixed order, so any number of threads gives the same bits. */

#include <math.h>

#include "_matrices.h"

INLINE f8 larger(f8 a, f8 b) { return __builtin_ia32_maxps256(a, b); } /* b if either is NaN */

/* e^x to two units in the last place for x < 88, and 0 below the normal numbers. */
INLINE f8 exponential(f8 x) {
  const float whole = 0x1.8p23f; /* a sum with this has no fraction, and holds the integer in its lowest bits */
  f8 rounded = x * 1.44269504f + whole, n = rounded - whole, r = x - n * 0.693359375f + n * 2.12194440e-4f;
  f8 p = 1 + r * (1 + r * (0.5f + r * (1 / 6.f + r * (1 / 24.f + r * (1 / 120.f + r * (1 / 720.f + r * (1 / 5040.f)))))));
  return (f8)((i8)(p * (f8)(((u8)rounded + 127) << 23)) & ~(x < -87));
}

/* Matrices ---------------------------------------------------------------------------------------------------------- */

/* Some rows of one matrix of the first argument. */
typedef struct {
  int64_t matrix, top, rows, columns, start;
} Strip;

enum { STRIP = 64 }; /* as in __init__.py */

static Strip strip_of(const Call *call, int64_t item) {
  int64_t rows = dimension(argument(call, 0), -2), columns = dimension(argument(call, 0), -1);
  int64_t matrix = item / parts(rows, STRIP), top = item % parts(rows, STRIP) * STRIP;
  return (Strip){matrix, top, least(STRIP, rows - top), columns, (matrix * rows + top) * columns};
}

#define FOR_EACH_STRIP(name, work)                                                                          \
  HANDLER(name, work, count_before(argument(call, 0), -2) * parts(dimension(argument(call, 0), -2), STRIP), \
          STRIP * dimension(argument(call, 0), -1))

static void transpose(const Call *call, int64_t item) {
  Strip s = strip_of(call, item);
  int64_t rows = dimension(argument(call, 0), -2);
  Matrix turned = {floats(call, 0) + s.start, 1, s.columns};
  copy(written(call, 0) + s.matrix * rows * s.columns + s.top, rows, turned, s.columns, s.rows);
}

FOR_EACH_STRIP(decoder_transpose, transpose)

/* Attention ---------------------------------------------------------------------------------------------------------

   The queries of a panel lie side by side in the lanes of two vectors, so a softmax needs no sum across lanes. Their scores
   never leave the cache, and those of later keys, or of keys before the window, are not computed. An item is one head of keys
   and values of one sequence. The last argument is the window. */

typedef struct {
  int64_t length, size, padded, group; /* L; E; E in whole panels; query heads of this head */
  int64_t q_down, k_down;              /* distance of two tokens among queries, and among keys */
  int64_t q_first, k_first;            /* where the item begins there */
  const int32_t *documents;
  int32_t window;                      /* keys that a query sees, its own included */
  float scale, *k, *v, *rest;          /* copies (L, padded), and scratch behind them */
} Head;

static Head head_of(const Call *call, int64_t item) {
  int64_t length = dimension(argument(call, 0), -3), heads = dimension(argument(call, 0), -2);
  int64_t size = dimension(argument(call, 0), -1), shared = dimension(argument(call, 1), -2), token = item / shared * length;
  Head h = {length, size, PANEL * parts(size, PANEL), heads / shared, heads * size, shared * size, .scale = 1 / sqrtf(size)};
  h.q_first = token * h.q_down + item % shared * h.group * size, h.k_first = token * h.k_down + item % shared * size;
  h.documents = (const int32_t *)argument(call, 3)->data + token;
  h.window = *(const int32_t *)argument(call, call->args.size - 1)->data;
  h.k = scratch(4 * length * h.padded + PANEL * (2 * length + h.padded));
  h.v = h.k + length * h.padded, h.rest = h.v + length * h.padded;
  copy(h.k, h.padded, (Matrix){floats(call, 1) + h.k_first, h.k_down, 1}, length, size);
  copy(h.v, h.padded, (Matrix){floats(call, 2) + h.k_first, h.k_down, 1}, length, size);
  return h;
}

/* The earliest key that the queries from `first` on see. */
INLINE int64_t earliest(const Head *h, int64_t first) { return first - least(first, h->window - 1); }

/* p (keys, PANEL): the weight of each key from the earliest on for the queries from `first` to `end`, which begin at q. */
static void weigh(const Head *h, const float *q, int64_t first, int64_t end, f8 *panel, f8 *p) {
  const int32_t from = earliest(h, first), keys = end - from, window = h->window, *documents = h->documents + from;
  to_panel(panel, (Matrix){q, 1, h->q_down}, h->size, end - first);
  times_panel(p, PANEL, (Matrix){h->k + from * h->padded, h->padded, 1}, panel, keys, h->size, false);
  for (int half = 0; half < 2; half++, p++) {
    i8 position, document;
    for (int i = 0; i < 8; i++) position[i] = least(first + 8 * half + i, end - 1) - from, document[i] = documents[position[i]];
    f8 hidden = (f8){0} - INFINITY, top = hidden, sum = {0};
    for (int32_t j = 0; j < keys; j++) {
      p[2 * j] = where((position >= j) & (position - window < j) & (document == documents[j]), h->scale * p[2 * j], hidden);
      top = larger(p[2 * j], top);
    }
    for (int64_t j = 0; j < keys; j++) sum += p[2 * j] = exponential(p[2 * j] - top);
    sum = 1 / sum;
    for (int64_t j = 0; j < keys; j++) p[2 * j] *= sum;
  }
}

/* For each query, the sum of the rows of x (keys or values) by the weights p. */
static void to_queries(const Head *h, float *out, const float *x, const f8 *p, int64_t first, int64_t end, f8 *panel) {
  int64_t from = earliest(h, first);
  times_panel(panel, PANEL, (Matrix){x + from * h->padded, 1, h->padded}, p, h->size, end - from, false);
  copy(out, h->q_down, (Matrix){(float *)panel, 1, PANEL}, end - first, h->size);
}

/* Adds for each key the sum of the rows of x, one a query, by the weights p. */
static void to_keys(const Head *h, float *sums, const float *x, const f8 *p, int64_t first, int64_t end, f8 *panel) {
  int64_t from = earliest(h, first);
  sums += from * h->padded;
  for (int64_t e = 0; e < h->size; e += PANEL) {
    to_panel(panel, (Matrix){x + e, h->q_down, 1}, end - first, h->size - e);
    times_panel(sums + e, h->padded, (Matrix){(const float *)p, PANEL, 1}, panel, end - from, end - first, true);
  }
}

static void attend(const Call *call, int64_t item) {
  Head h = head_of(call, item);
  f8 *panel = (f8 *)h.rest, *p = panel + 2 * h.padded;
  for (int64_t first = 0; first < h.length; first += PANEL)
    for (int64_t head = 0; head < h.group; head++) {
      int64_t end = least(first + PANEL, h.length), at = h.q_first + first * h.q_down + head * h.size;
      weigh(&h, floats(call, 0) + at, first, end, panel, p);
      to_queries(&h, written(call, 0) + at, h.v, p, first, end, panel);
    }
  release_scratch(h.k);
}

static void attend_back(const Call *call, int64_t item) {
  Head h = head_of(call, item);
  float *dk = memset(h.rest, 0, 8 * h.length * h.padded), *dv = dk + h.length * h.padded;
  f8 *panel = (f8 *)(dv + h.length * h.padded), *p = panel + 2 * h.padded, *ds = p + 2 * h.length;
  for (int64_t first = 0; first < h.length; first += PANEL)
    for (int64_t head = 0; head < h.group; head++) {
      int64_t end = least(first + PANEL, h.length), at = h.q_first + first * h.q_down + head * h.size;
      int64_t from = earliest(&h, first), keys = end - from;
      const float *q = floats(call, 0) + at, *dy = floats(call, 4) + at;
      weigh(&h, q, first, end, panel, p);
      to_panel(panel, (Matrix){dy, 1, h.q_down}, h.size, end - first);
      times_panel(ds, PANEL, (Matrix){h.v + from * h.padded, h.padded, 1}, panel, keys, h.size, false);
      f8 left = {0}, right = {0}; /* the means of ds by the weights, in each half */
      for (int64_t j = 0; j < 2 * keys; j += 2) left += p[j] * ds[j], right += p[j + 1] * ds[j + 1];
      for (int64_t j = 0; j < 2 * keys; j += 2)
        ds[j] = h.scale * p[j] * (ds[j] - left), ds[j + 1] = h.scale * p[j + 1] * (ds[j + 1] - right);
      to_queries(&h, written(call, 0) + at, h.k, ds, first, end, panel);
      to_keys(&h, dk, q, ds, first, end, panel);
      to_keys(&h, dv, dy, p, first, end, panel);
    }
  copy(written(call, 1) + h.k_first, h.k_down, (Matrix){dk, h.padded, 1}, h.length, h.size);
  copy(written(call, 2) + h.k_first, h.k_down, (Matrix){dv, h.padded, 1}, h.length, h.size);
  release_scratch(h.k);
}

#define OF_KEYS(from_end) dimension(argument(call, 1), from_end)
#define FOR_EACH_HEAD(name, work) \
  HANDLER(name, work, count_before(argument(call, 1), -3) * OF_KEYS(-2), OF_KEYS(-3) * OF_KEYS(-3) * OF_KEYS(-1) / 4)

FOR_EACH_HEAD(decoder_attention, attend)
FOR_EACH_HEAD(decoder_attention_back, attend_back)

/* The loss ---------------------------------------------------------------------------------------------------------- */

static float largest(const float *x, int64_t n) {
  f8 top = load(x, 0, n, -INFINITY);
  for (int64_t i = 8; i < n; i += 8) top = larger(load(x, i, n, -INFINITY), top);
  for (int i = 1; i < 8; i++) top[0] = top[i] > top[0] ? top[i] : top[0];
  return top[0];
}

static void cross_entropy(const Call *call, int64_t row) {
  int64_t n = dimension(argument(call, 0), -1), target = ((const int32_t *)argument(call, 1)->data)[row];
  const float *x = floats(call, 0) + row * n, top = largest(x, n);
  f8 sum = {0};
  for (int64_t i = 0; i < n; i += 8) sum += exponential(load(x, i, n, -INFINITY) - top), __builtin_prefetch(x + n + i, 0, 2);
  written(call, 0)[row] = logf(sum_of(sum)) + (top - (0 <= target && target < n ? x[target] : 0));
}

static void cross_entropy_back(const Call *call, int64_t row) {
  int64_t n = dimension(argument(call, 0), -1), target = ((const int32_t *)argument(call, 1)->data)[row];
  const float *x = floats(call, 0) + row * n, top = largest(x, n), dy = floats(call, 3)[row];
  float *dx = written(call, 0) + row * n;
  f8 sum = {0};
  for (int64_t i = 0; i < n; i += 8) {
    f8 e = exponential(load(x, i, n, -INFINITY) - top);
    sum += e, store(dx, i, n, e), __builtin_prefetch(x + n + i, 0, 2);
  }
  float factor = dy / sum_of(sum);
  for (int64_t i = 0; i < n; i += 8) store(dx, i, n, factor * load(dx, i, n, 0));
  if (0 <= target && target < n) dx[target] -= dy;
}

#define FOR_EACH_ROW(name, work) HANDLER(name, work, count_before(argument(call, 0), -1), dimension(argument(call, 0), -1))

FOR_EACH_ROW(decoder_cross_entropy, cross_entropy)
FOR_EACH_ROW(decoder_cross_entropy_back, cross_entropy_back)

/* Activations ------------------------------------------------------------------------------------------------------- */

#define OVER_ROW for (int64_t n = dimension(argument(call, 0), -1), i = row * n, end = i + n; i < end; i += 8)
#define ARGUMENT(number) load(floats(call, number), i, end, 0)
#define RESULT(number, value) store(written(call, number), i, end, value)

INLINE f8 sigmoid(f8 x) { return 1 / (1 + exponential(-larger((f8){0} - 87, x))); }

/* The tanh form of GELU is x sigmoid(A x + B x^3). */
static const float GELU_A = 1.59576912f, GELU_B = 1.59576912f * 0.044715f;

static void gelu(const Call *call, int64_t row) {
  OVER_ROW {
    f8 x = ARGUMENT(0);
    RESULT(0, x * sigmoid(x * (GELU_A + GELU_B * x * x)));
  }
}

static void gelu_back(const Call *call, int64_t row) {
  OVER_ROW {
    f8 x = ARGUMENT(0), s = sigmoid(x * (GELU_A + GELU_B * x * x));
    RESULT(0, ARGUMENT(1) * (s + s * (1 - s) * x * (GELU_A + 3 * GELU_B * x * x)));
  }
}

static void swiglu(const Call *call, int64_t row) {
  OVER_ROW {
    f8 gate = ARGUMENT(0);
    RESULT(0, gate * sigmoid(gate) * ARGUMENT(1));
  }
}

static void swiglu_back(const Call *call, int64_t row) {
  OVER_ROW {
    f8 gate = ARGUMENT(0), up = ARGUMENT(1), dy = ARGUMENT(2), s = sigmoid(gate);
    RESULT(0, dy * up * (s + s * (1 - s) * gate));
    RESULT(1, dy * gate * s);
  }
}

FOR_EACH_ROW(decoder_gelu, gelu)
FOR_EACH_ROW(decoder_gelu_back, gelu_back)
FOR_EACH_ROW(decoder_swiglu, swiglu)
FOR_EACH_ROW(decoder_swiglu_back, swiglu_back)

/* Norms: of x (rows, n), eps, a scale and, for LayerNorm, a bias ------------------------------------------------------ */

typedef struct {
  float mean, factor;
} Moments;

static Moments moments_of(const float *x, int64_t n, float eps, bool centred) {
  f8 sum = {0}, squares = {0};
  for (int64_t i = 0; centred && i < n; i += 8) sum += load(x, i, n, 0);
  float mean = sum_of(sum) / n;
  for (int64_t i = 0; i < n; i += 8) {
    f8 off = load(x, i, n, mean) - mean;
    squares += off * off, __builtin_prefetch(x + 2 * n + i);
  }
  return (Moments){mean, 1 / sqrtf(sum_of(squares) / n + eps)};
}

static void norm(const Call *call, int64_t item) {
  Strip s = strip_of(call, item);
  int64_t n = s.columns, centred = call->args.size == 4;
  const float *scale = floats(call, 2) + s.matrix * n, *bias = floats(call, 2 + centred) + s.matrix * n;
  for (int64_t at = s.start; at < s.start + s.rows * n; at += n) {
    const float *x = floats(call, 0) + at;
    float *y = written(call, 0) + at;
    Moments m = moments_of(x, n, *floats(call, 1), centred);
    for (int64_t i = 0; i < n; i += 8)
      store(y, i, n, (load(x, i, n, 0) - m.mean) * m.factor * load(scale, i, n, 0) + (centred ? load(bias, i, n, 0) : (f8){0}));
  }
}

/* The second result has for each strip its part of the gradients of scale and bias. */
static void norm_back(const Call *call, int64_t item) {
  Strip s = strip_of(call, item);
  int64_t n = s.columns, centred = call->args.size == 5;
  const float *scale = floats(call, 2) + s.matrix * n;
  float *dscale = memset(written(call, 1) + 2 * n * item, 0, 8 * n), *dbias = dscale + n;
  for (int64_t at = s.start; at < s.start + s.rows * n; at += n) {
    const float *x = floats(call, 0) + at, *dy = floats(call, 3 + centred) + at;
    float *dx = written(call, 0) + at;
    Moments m = moments_of(x, n, *floats(call, 1), centred);
    f8 sum = {0}, along = {0};
    for (int64_t i = 0; i < n; i += 8) {
      f8 unit = (load(x, i, n, m.mean) - m.mean) * m.factor, g = load(dy, i, n, 0), scaled = g * load(scale, i, n, 0);
      sum += scaled, along += scaled * unit;
      store(dscale, i, n, load(dscale, i, n, 0) + g * unit), store(dbias, i, n, load(dbias, i, n, 0) + g);
    }
    float shift = centred ? sum_of(sum) / n : 0, slope = m.factor * sum_of(along) / n;
    for (int64_t i = 0; i < n; i += 8)
      store(dx, i, n, m.factor * (load(dy, i, n, 0) * load(scale, i, n, 0) - shift - slope * (load(x, i, n, 0) - m.mean)));
  }
}

FOR_EACH_STRIP(decoder_norm, norm)
FOR_EACH_STRIP(decoder_norm_back, norm_back)

/* Rotary positions: of x (B, L, H, E), and cosines and sines (B or 1, L, 1, E / 2) ------------------------------------ */

static void rotate(const Call *call, int64_t token) {
  const XLA_FFI_Buffer *all = argument(call, 0);
  int64_t n = dimension(all, -1) / 2, width = 2 * n * dimension(all, -2), length = dimension(all, -3);
  int64_t sequence = token / length / (dimension(all, -4) / dimension(argument(call, 1), -4));
  int64_t angle = (sequence * length + token % length) * n;
  for (int64_t at = token * width; at < (token + 1) * width; at += 2 * n)
    for (int64_t i = 0; i < n; i += 8) {
      f8 a = load(floats(call, 0) + at, i, n, 0), b = load(floats(call, 0) + at + n, i, n, 0);
      f8 cos = load(floats(call, 1) + angle, i, n, 0), sin = load(floats(call, 2) + angle, i, n, 0);
      store(written(call, 0) + at, i, n, a * cos - b * sin), store(written(call, 0) + at + n, i, n, b * cos + a * sin);
    }
}

HANDLER(decoder_rotate, rotate, count_before(argument(call, 0), -2),
        dimension(argument(call, 0), -2) * dimension(argument(call, 0), -1))
