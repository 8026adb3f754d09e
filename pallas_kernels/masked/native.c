/* SCAPE's passes over a leaf and its packed masks, for CPUs; reference.py says what they compute.

   No positions are stored: a pass walks the set bits of a row while the row is in the first cache. */

#include <math.h>

#include "_native.h"

enum { MAX_BLOCK = 8192, NO_COLUMN = 0xFFFF }; /* as in _rows.py and compact/reference.py */
enum { OCTAVE = 1 << 23 };                     /* between the bits of a number and of twice that */
#define LARGEST 0x1p40f                        /* as in moment_pass/reference.py */

/* The last argument of each pass. `count` is the number of rows that a worker goes through. */
typedef struct {
  int32_t size, block, k, k_last, kept, count;
} Rows;

typedef struct {
  int64_t worker, length, k;
  int64_t entry, word, kept; /* where it begins in a leaf, in a mask, and among the kept entries */
} Row;

static const Rows *rows_of(const Call *call) { return argument(call, call->args.size - 1)->data; }

static Row row_at(const Call *call, int64_t worker, int64_t number) {
  const Rows *all = rows_of(call);
  int64_t first = number * all->block, left = all->size - first;
  return (Row){worker, least(left, all->block), left > all->block ? all->k : all->k_last,
               worker * all->size + first, worker * parts(all->size, 32) + first / 32, worker * all->kept + number * all->k};
}

static Row row_of(const Call *call, int64_t item) {
  return row_at(call, item / rows_of(call)->count, item % rows_of(call)->count);
}

#define FETCH(address) __builtin_prefetch(address, 0, 2)
#define MASK(number) ((const uint8_t *)argument(call, number)->data + 4 * row.word)
#define NUMBERS(number) (floats(call, number) + row.worker * dimension(argument(call, number), -1))

INLINE bool bit(const uint8_t *mask, int64_t i) { return mask[i >> 3] >> (i & 7) & 1; }

/* For each byte the places of its set bits. A loop over bits would be mispredicted once a word. */
typedef uint16_t Places __attribute__((vector_size(16), aligned(2)));
static Places PLACES[256];

__attribute__((constructor)) static void list_places(void) {
  for (int byte = 0; byte < 256; byte++)
    for (int rest = byte, n = 0; rest; rest &= rest - 1) PLACES[byte][n++] = __builtin_ctz(rest);
}

typedef uint16_t Columns[MAX_BLOCK + 8];

/* Lists the set bits of a row and returns their number, at most k. Meanwhile it fetches the row `wanted`, if any. */
INLINE int64_t list(const uint8_t *mask, Row row, Columns at, const float *wanted) {
  int64_t n = 0;
  Places first = {0};
  for (int64_t i = 0; i < row.length; i += 32, mask += 4) {
    if (wanted) FETCH(wanted + i), FETCH(wanted + i + 16);
    UNROLLED for (int j = 0; j < 4; j++, first += 8) {
      int byte = mask[j];
      *(Places *)(at + n) = first + PLACES[byte], n += __builtin_popcount(byte);
    }
  }
  while (n && at[n - 1] >= row.length) n--;
  return least(n, row.k);
}

INLINE f8 finite_part(f8 g, int32_t takes_all) { return (f8)((i8)g & (((f8)((i8)g & INT32_MAX) < LARGEST) | takes_all)); }

/* Numbers: b1, 1 - b1, whether a gradient that is not finite counts as zero. `to` may be h. */
static void semi_update(float *to, const float *h, const float *g, const uint8_t *last, int64_t n, const float *numbers) {
  float b1 = numbers[0], rest = numbers[1];
  int32_t takes_all = numbers[2] ? 0 : -1;
  for (int64_t i = 0; i < n; i += 8) {
    f8 old = load(h, i, n, 0), new = finite_part(load(g, i, n, 0), takes_all);
    store(to, i, n, where((LANE_BITS & (int32_t)last[i >> 3]) == 0, old, b1 * old) + rest * new);
  }
}

/* With AVX2 --------------------------------------------------------------------------------------------------------- */

/* These pack and spread the kept entries in registers, so they need no list and memory never waits for them. They give the
   bits of the passes below, or return false to leave a row to those. */
#ifdef __AVX2__
#include <immintrin.h>

#define IS_DONE_IN_VECTORS(call) call
#define AHEAD(address) __builtin_prefetch((address) + 512)

/* For each byte the lanes that it keeps; and for each lane its place among these, with the sign set if it is one of them. */
static __m256i KEPT[256], RANKS[256];

__attribute__((constructor)) static void list_lanes(void) {
  for (int byte = 0; byte < 256; byte++) {
    i8 kept = {0}, ranks = {0};
    for (int lane = 0, n = 0; lane < 8; lane++)
      if (byte >> lane & 1) kept[n] = lane, ranks[lane] = INT32_MIN | n++;
    KEPT[byte] = (__m256i)kept, RANKS[byte] = (__m256i)ranks;
  }
}

INLINE f8 chosen(int byte, f8 set, f8 clear) { return _mm256_blendv_ps(clear, set, (__m256)RANKS[byte]); }
INLINE f8 gathered(int byte, f8 x) { return _mm256_permutevar8x32_ps(x, KEPT[byte]); }
INLINE f8 spread(int byte, f8 x) { return _mm256_permutevar8x32_ps(x, RANKS[byte]); }

/* Whether a row is whole vectors, with exactly its k bits set. */
static bool is_whole(const uint8_t *mask, Row row) {
  int64_t n = 0;
  uint64_t word;
  for (int64_t i = 0; i < row.length / 64; i++) memcpy(&word, mask + 8 * i, 8), n += __builtin_popcountll(word);
  return row.length % 64 == 0 && n == row.k;
}

/* Goes through a row by cache lines, in whose `half` entry i lies, and fetches two arrays ahead. */
#define FOR_EACH_VECTOR(i, first, second)                                                          \
  for (int64_t line = 0; AHEAD(first + line), AHEAD(second + line), line < row.length; line += 16) \
    UNROLLED for (int64_t half = 0, i = line; half < 2; half++, i += 8)

static bool take_vectors(Row row, const float *h, const float *g, const uint8_t *last, const uint8_t *mask, float rest,
                         float *restrict m, float *restrict sent, float *squares) {
  if (!is_whole(mask, row)) return false;
  float moment[MAX_BLOCK + 8], residual[MAX_BLOCK + 8], gradient[MAX_BLOCK + 8];
  f8 sums[2] = {{0}}, zero = {0};
  int64_t n = 0;
  FOR_EACH_VECTOR(i, h, g) {
    int kept = mask[i >> 3], had_m = last[i >> 3];
    f8 old = *(const f8 *)(h + i), new = *(const f8 *)(g + i);
    sums[half] += new * new;
    *(f8 *)(moment + n) = gathered(kept, chosen(had_m, old, zero));
    *(f8 *)(residual + n) = gathered(kept, chosen(had_m, zero, old));
    *(f8 *)(gradient + n) = gathered(kept, new);
    n += __builtin_popcount(kept);
  }
  for (int64_t i = 0; i < row.k; i++) m[i] = moment[i], sent[i] = gradient[i] + residual[i] / rest;
  *squares = sum_of(sums[0] + sums[1]);
  return true;
}

static bool put_vectors(Row row, float *h, const float *g, const uint8_t *last, const uint8_t *mask, const float *m,
                        const float *numbers) {
  if (!is_whole(mask, row)) return false;
  float b1 = numbers[0], rest = numbers[1];
  int32_t takes_all = numbers[2] ? 0 : -1;
  int64_t n = 0;
  FOR_EACH_VECTOR(i, h, g) {
    int kept = mask[i >> 3];
    f8 old = *(f8 *)(h + i), new = finite_part(*(const f8 *)(g + i), takes_all);
    *(f8 *)(h + i) = chosen(kept, spread(kept, load(m, n, row.k, 0)), chosen(last[i >> 3], b1 * old, old) + rest * new);
    n += __builtin_popcount(kept);
  }
  return true;
}

static bool move_vectors(Row row, float *x, const uint8_t *mask, const float *u, float eta, float decay) {
  if (!is_whole(mask, row)) return false;
  int64_t n = 0;
  FOR_EACH_VECTOR(i, x, x) {
    int kept = mask[i >> 3];
    f8 old = *(f8 *)(x + i);
    old -= decay * old;
    *(f8 *)(x + i) = chosen(kept, old - eta * spread(kept, load(u, n, row.k, 0)), old);
    n += __builtin_popcount(kept);
  }
  return true;
}
#else
#define IS_DONE_IN_VECTORS(call) false
#endif

/* Before the exchange ----------------------------------------------------------------------------------------------- */

static void take(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  const float *h = floats(call, 0) + row.entry, *g = floats(call, 1) + row.entry, rest = NUMBERS(4)[0];
  const uint8_t *last = MASK(2);
  float *m = written(call, 0) + row.kept, *sent = written(call, 1) + row.kept;
  Columns at;
  bool most_lines = 16 * row.k > row.length, checks = NUMBERS(4)[1];
  if (most_lines && IS_DONE_IN_VECTORS(take_vectors(row, h, g, last, MASK(3), rest, m, sent, written(call, 2) + item))) {
    if (!checks) written(call, 2)[item] = 0;
    return;
  }
  int64_t n = list(MASK(3), row, at, most_lines ? h : checks ? g : NULL);
  f8 even = {0}, odd = {0};
  for (int64_t i = 0; checks && i < row.length; i += 16) {
    f8 a = load(g, i, row.length, 0), b = load(g, i + 8, row.length, 0);
    even += a * a, odd += b * b;
    if (!most_lines && i < 16 * n) FETCH(h + at[i >> 4]);
  }
  written(call, 2)[item] = sum_of(even + odd);
  for (int64_t i = 0; i < n; i++) {
    if (16 * i < row.length) FETCH(g + row.length + 16 * i);
    uint32_t old = (Word){.number = h[at[i]]}.bits, had_m = -(uint32_t)bit(last, at[i]);
    m[i] = (Word){.bits = old & had_m}.number, sent[i] = g[at[i]] + (Word){.bits = old & ~had_m}.number / rest;
  }
  for (int64_t i = n; i < row.k; i++) m[i] = sent[i] = 0;
}

static void take_bytes(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  const uint8_t *x = (const uint8_t *)argument(call, 0)->data + row.entry;
  uint8_t *taken = (uint8_t *)result(call, 0)->data + row.kept;
  Columns at;
  for (int64_t i = 0, n = list(MASK(1), row, at, NULL); i < row.k; i++) taken[i] = i < n ? x[at[i]] : 0;
}

static int32_t count_above(const i8 *keys, int64_t vectors, int32_t bound) {
  i8 n = {0};
  for (int64_t i = 0; i < vectors; i += 4)
    n -= ((keys[i] > bound) + (keys[i + 1] > bound)) + ((keys[i + 2] > bound) + (keys[i + 3] > bound));
  return n[0] + n[1] + n[2] + n[3] + n[4] + n[5] + n[6] + n[7];
}

/* A guess at the k-th largest key: the median of the largest ones of 8 groups, so long that half of them reach it. */
static int32_t sampled(const i8 *keys, int64_t length, int64_t k) {
  i8 most = keys[0];
  for (int64_t i = 1; i < least(length / 8, 1 + 7 * length / (10 * k)); i++) most ^= (most ^ keys[i]) & (keys[i] > most);
  int best = 0, nearest = 8;
  for (int i = 0; i < 8; i++) {
    int off = abs(__builtin_popcount(packed(most > most[i])) - 4);
    if (off < nearest) best = i, nearest = off;
  }
  return most[best];
}

/* The bits of a magnitude order as its value does, so the threshold is found by narrowing an interval of integers. */
static void select_row(const Call *call, int64_t item) {
  const Rows *all = rows_of(call);
  int64_t worker = item / all->count, number = ((const int32_t *)argument(call, 5)->data)[worker] + item % all->count;
  Row row = row_at(call, worker, number);
  int32_t k = ((const int32_t *)argument(call, 4)->data)[item];
  uint8_t *mask = memset((uint8_t *)result(call, 0)->data + item * all->block / 8, 0, all->block / 8);
  if (number < 0 || row.length <= 0 || k <= 0) return;
  i8 keys[MAX_BLOCK / 8] __attribute__((aligned(64)));
  int64_t vectors = 4 * parts(row.length, 32);
  semi_update((float *)keys, floats(call, 0) + row.entry, floats(call, 1) + row.entry, MASK(2), row.length, NUMBERS(3));
  memset((float *)keys + row.length, 0xFF, 4 * (8 * vectors - row.length));
  for (int64_t i = 0; i < vectors; i++) keys[i] &= INT32_MAX, keys[i] |= keys[i] > 0x7F800000; /* NaN becomes -1 */
  int32_t low = -1, high = 0x7F800000, above = 0, above_low = row.length, first = sampled(keys, row.length, k);
  for (int turn = 0; high - low > 1 && above < k; turn++) {
    /* Any trials give the same mask. Guesses take fewer than halving does, which remains for odd rows. */
    int64_t width = (int64_t)high - low, trial = low + width / 2, stride = (int64_t)OCTAVE / 4 << least(turn, 4);
    if (turn == 0) trial = first;
    else if (turn < 4 && width > OCTAVE) trial = low < 0 ? high - stride : low + stride;
    else if (turn < 12 && above_low > k) trial = low + width * (above_low - k) / (above_low - above);
    trial = trial <= low ? low + 1 : trial >= high ? high - 1 : trial;
    int32_t count = count_above(keys, vectors, trial);
    if (count > k) low = trial, above_low = count;
    else high = trial, above = count;
  }
  for (int64_t i = 0; i < vectors; i++) mask[i] = packed(keys[i] > high);
  for (int64_t i = 0; i < vectors && above < k; i++)
    for (int ties = packed(keys[i] == high); ties && above < k; ties &= ties - 1) mask[i] |= ties & -ties, above++;
}

/* After it ---------------------------------------------------------------------------------------------------------- */

static void put(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  if (!NUMBERS(5)[3]) return;
  float *h = written(call, 0) + row.entry;
  const float *m = floats(call, 4) + row.kept;
  if (IS_DONE_IN_VECTORS(put_vectors(row, h, floats(call, 1) + row.entry, MASK(2), MASK(3), m, NUMBERS(5)))) return;
  Columns at;
  int64_t n = list(MASK(3), row, at, h);
  semi_update(h, h, floats(call, 1) + row.entry, MASK(2), row.length, NUMBERS(5));
  for (int64_t i = 0; i < n; i++) h[at[i]] = m[i];
}

static void move(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  if (!NUMBERS(3)[2]) return;
  float *x = written(call, 0) + row.entry, eta = NUMBERS(3)[0], decay = eta * NUMBERS(3)[1];
  const float *u = floats(call, 2) + row.kept;
  if (decay && IS_DONE_IN_VECTORS(move_vectors(row, x, MASK(1), u, eta, decay))) return;
  Columns at;
  int64_t n = list(MASK(1), row, at, decay ? x : NULL);
  if (decay)
    for (int64_t i = 0; i < row.length; i++) x[i] -= decay * x[i];
  for (int64_t i = 0; i < n; i++) x[at[i]] -= eta * u[i];
}

static void change(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  float *out = written(call, 0) + row.entry, eta = NUMBERS(3)[0], lam = NUMBERS(3)[1], ok = NUMBERS(3)[2];
  const float *x = floats(call, 0) + row.entry, *u = floats(call, 2) + row.kept;
  Columns at;
  int64_t n = ok ? list(MASK(1), row, at, lam ? x : NULL) : 0;
  for (int64_t i = 0; i < row.length; i++) out[i] = !ok ? -0.0f : lam ? -eta * (lam * x[i]) : -eta * 0;
  for (int64_t i = 0; i < n; i++) out[at[i]] = -eta * ((lam ? lam * x[at[i]] : 0) + u[i]);
}

/* Numbers: the bytes of an entry, and ok. */
static void replace(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  if (!NUMBERS(3)[1]) return;
  void *x = result(call, 0)->data;
  const void *new = argument(call, 2)->data;
  Columns at;
  int64_t bytes = NUMBERS(3)[0], n = list(MASK(1), row, at, NULL);
  for (int64_t i = 0; 32 * row.k > row.length && i < bytes * row.length; i += 64)
    FETCH((char *)x + bytes * (row.entry + row.length) + i);
  if (bytes == 2)
    for (int64_t i = 0; i < n; i++) ((uint16_t *)x)[row.entry + at[i]] = ((const uint16_t *)new)[row.kept + i];
  else
    for (int64_t i = 0; i < n; i++) ((uint32_t *)x)[row.entry + at[i]] = ((const uint32_t *)new)[row.kept + i];
}

/* Masks as lists of columns ------------------------------------------------------------------------------------------- */

static void to_columns(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  uint16_t *columns = (uint16_t *)result(call, 0)->data + row.kept;
  Columns at;
  for (int64_t i = 0, n = list(MASK(0), row, at, NULL); i < row.k; i++) columns[i] = i < n ? at[i] : NO_COLUMN;
}

static void from_columns(const Call *call, int64_t item) {
  Row row = row_of(call, item);
  const uint16_t *at = (const uint16_t *)argument(call, 0)->data + row.kept;
  uint32_t *words = memset((uint32_t *)result(call, 0)->data + row.word, 0, 4 * parts(row.length, 32));
  for (int64_t i = 0; i < row.k; i++)
    if (at[i] < row.length) words[at[i] / 32] |= 1u << at[i] % 32;
}

#define WORKERS count_before(argument(call, call->args.size - 1), -1)
#define FOR_EACH_ROW(name, work) HANDLER(name, work, WORKERS * rows_of(call)->count, rows_of(call)->block)

FOR_EACH_ROW(masked_take, take)
FOR_EACH_ROW(masked_take_bytes, take_bytes)
FOR_EACH_ROW(masked_select, select_row)
FOR_EACH_ROW(masked_put, put)
FOR_EACH_ROW(masked_move, move)
FOR_EACH_ROW(masked_change, change)
FOR_EACH_ROW(masked_replace, replace)
FOR_EACH_ROW(masked_to_columns, to_columns)
FOR_EACH_ROW(masked_from_columns, from_columns)
