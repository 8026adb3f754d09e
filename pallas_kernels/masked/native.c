/* The k largest magnitudes of each row, as a packed mask and as a list of columns, for CPUs. See __init__.py. */

#include "_native.h"

enum { MAX_BLOCK = 8192, NO_COLUMN = 0xFFFF }; /* as in _rows.py and compact/reference.py */
enum { OCTAVE = 1 << 23 };                     /* between the bits of a number and of twice that */

/* For each byte the places of its set bits. A loop over bits would be mispredicted once a word. */
typedef uint16_t Places __attribute__((vector_size(16), aligned(2)));
static Places PLACES[256];

__attribute__((constructor)) static void list_places(void) {
  for (int byte = 0; byte < 256; byte++)
    for (int rest = byte, n = 0; rest; rest &= rest - 1) PLACES[byte][n++] = __builtin_ctz(rest);
}

/* Writes the columns of a row's at most k set bits, and NO_COLUMN after them. */
static void list_columns(const uint8_t *mask, int64_t length, int64_t k, uint16_t *columns) {
  uint16_t at[MAX_BLOCK + 8];
  int64_t n = 0;
  Places first = {0};
  for (int64_t i = 0; i < length / 8; i++, first += 8)
    *(Places *)(at + n) = first + PLACES[mask[i]], n += __builtin_popcount(mask[i]);
  for (int64_t i = 0; i < k; i++) columns[i] = i < n ? at[i] : NO_COLUMN;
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
static void select_row(const float *x, int64_t length, int32_t k, uint8_t *mask) {
  i8 keys[MAX_BLOCK / 8] __attribute__((aligned(64)));
  int64_t vectors = length / 8;
  for (int64_t i = 0; i < vectors; i++)
    keys[i] = ((const i8 *)x)[i] & INT32_MAX, keys[i] |= keys[i] > 0x7F800000; /* NaN becomes -1 */
  int32_t low = -1, high = 0x7F800000, above = 0, above_low = length, first = k ? sampled(keys, length, k) : 0;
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

static void top_k(const Call *call, int64_t row) {
  int64_t length = dimension(argument(call, 0), -1), k = dimension(result(call, 1), -1);
  uint8_t *mask = (uint8_t *)result(call, 0)->data + row * length / 8;
  select_row(floats(call, 0) + row * length, length, k, mask);
  list_columns(mask, length, k, (uint16_t *)result(call, 1)->data + row * k);
}

HANDLER(masked_top_k, top_k, count_before(argument(call, 0), -1), dimension(argument(call, 0), -1))
