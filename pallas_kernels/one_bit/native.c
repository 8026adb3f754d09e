/* The passes of onebit for CPUs; reference.py says what they compute.

   Each takes a row through all of its work while the row is in the first cache, so an array passes through memory once. Sums
   have a fixed order, so all processors and any number of threads give the same bits. */

#include <float.h>
#include <math.h>

#include "_native.h"

enum { MAX_ROW = 16384 }; /* as in __init__.py; a row lies on the stack */
#define NEARLY_ALL 0.9f   /* as in few_bits.py */

#define ROW(name) f8 name[MAX_ROW / 8] __attribute__((aligned(64)))
#define SHUFFLE(x, ...) MIX(x, x, __VA_ARGS__)

/* The rotation ---------------------------------------------------------------------------------------------------- */

/* The three levels of sums and differences inside a vector. */
INLINE f8 within(f8 x) {
  x = SHUFFLE(x, 1, 0, 3, 2, 5, 4, 7, 6) + x * (f8){1, -1, 1, -1, 1, -1, 1, -1};
  x = SHUFFLE(x, 2, 3, 0, 1, 6, 7, 4, 5) + x * (f8){1, 1, -1, -1, 1, 1, -1, -1};
  return SHUFFLE(x, 4, 5, 6, 7, 0, 1, 2, 3) + x * (f8){1, 1, 1, 1, -1, -1, -1, -1};
}

/* The levels among groups of `radix` vectors that lie `step` apart, in registers. */
#define AMONG(x, vectors, step, radix)                                       \
  for (int64_t start = 0; start < (vectors); start += radix * step)          \
    for (int64_t at = start; at < start + step; at++) {                      \
      __typeof__(x[0]) v[8];                                                 \
      UNROLLED for (int i = 0; i < radix; i++) v[i] = x[at + i * step];      \
      UNROLLED for (int level = 1; level < radix; level *= 2)                \
        UNROLLED for (int i = 0; i < radix; i++)                             \
          if (!(i & level)) {                                                \
            __typeof__(x[0]) a = v[i], b = v[i | level];                     \
            v[i] = a + b, v[i | level] = a - b;                              \
          }                                                                  \
      UNROLLED for (int i = 0; i < radix; i++) x[at + i * step] = v[i];      \
    }

/* Completes the Hadamard transform of vectors of any type that have had theirs; the result is not normalised. */
#define BETWEEN(x, vectors)                                                  \
  for (int64_t step = 1; step < (vectors); step *= 8)                        \
    if (8 * step <= (vectors)) AMONG(x, vectors, step, 8)                    \
    else if (4 * step == (vectors)) AMONG(x, vectors, step, 4)               \
    else AMONG(x, vectors, step, 2)

static void between(f8 *x, int64_t vectors) { BETWEEN(x, vectors) }

#ifdef __AVX2__
#include <immintrin.h>

/* residual = decay residual + norm H (factor g), with x for room. */
WIDE bool rotate_wide(f8 *residual, const f8 *g, f8 *room, int64_t size, float factor, float decay, float norm) {
  __m512 *x = (__m512 *)room;
  for (int64_t i = 0; i < size / 16; i++) {
    __builtin_prefetch(residual + 2 * i, 1, 2), __builtin_prefetch(g + 2 * i + 64);
    __m512 v = factor * _mm512_loadu_ps(g + 2 * i), w;
    w = _mm512_permute_ps(v, 0xB1), v = _mm512_mask_sub_ps(w + v, 0xAAAA, w, v);
    w = _mm512_permute_ps(v, 0x4E), v = _mm512_mask_sub_ps(w + v, 0xCCCC, w, v);
    w = _mm512_shuffle_f32x4(v, v, 0xB1), v = _mm512_mask_sub_ps(w + v, 0xF0F0, w, v);
    w = _mm512_shuffle_f32x4(v, v, 0x4E), x[i] = _mm512_mask_sub_ps(w + v, 0xFF00, w, v);
  }
  BETWEEN(x, size / 16)
  for (int64_t i = 0; i < size / 16; i++) {
    __builtin_prefetch(g + size / 8 + 2 * i, 0, 2);
    _mm512_storeu_ps(residual + 2 * i, decay * _mm512_loadu_ps(residual + 2 * i) + norm * x[i]);
  }
  return true;
}
#endif

/* The transform of bits that stand for 1 and -1 is whole and at most MAX_ROW, so 16 bits hold each entry. */
typedef int16_t s8 __attribute__((vector_size(16), may_alias));
typedef int16_t s16 __attribute__((vector_size(32), may_alias));
static s8 OF_BYTE[256];

__attribute__((constructor)) static void transform_bytes(void) {
  for (int byte = 0; byte < 256; byte++)
    for (int i = 0; i < 8; i++)
      for (int j = 0; j < 8; j++) OF_BYTE[byte][i] += (byte >> j & 1) != __builtin_parity(i & j) ? 1 : -1;
}

static void signs_of_bits(const uint8_t *bytes, int64_t k, int8_t *restrict signs) {
  s16 x[MAX_ROW / 16];
  for (int64_t i = 0; i < k / 8; i += 2) {
    s8 a = OF_BYTE[bytes[i]], b = OF_BYTE[bytes[i + 1]];
    ((s8 *)x)[i] = a + b, ((s8 *)x)[i + 1] = a - b;
  }
  BETWEEN(x, k / 16)
  const int16_t *sums = (const int16_t *)x;
  for (int64_t i = 0; i < k; i++) signs[i] = sums[i] > 1 ? 1 : sums[i] < -1 ? -1 : sums[i];
}

/* Messages: a bit for each of k entries, then a word with the scale and the first entry in bfloat16 ---------------- */

static float scale_of(const uint32_t *message, int64_t k) { return (Word){.bits = message[k / 32] & 0xFFFF0000}.number; }
static float first_of(const uint32_t *message, int64_t k) { return (Word){.bits = message[k / 32] << 16}.number; }

/* Vector number i of a message: `size` where the bit is set, else -size. */
INLINE f8 unpacked(const uint32_t *message, int64_t i, float size) {
  i8 is_negative = (LANE_BITS & (int32_t)((const uint8_t *)message)[i]) == 0;
  return (f8)((is_negative & INT32_MIN) ^ (int32_t)(Word){.number = size}.bits);
}

static void to_message(const f8 *x, int64_t k, uint32_t *message) {
  f8 sizes[4] = {{0}}, squares[4] = {{0}};
  float first = x[0][0];
  sizes[0][0] = -fabsf(first); /* leaves it out exactly, however large it is */
  for (int64_t i = 0; i < k / 8; i += 4)
    UNROLLED for (int j = 0; j < 4; j++) {
      f8 v = x[i + j];
      sizes[j] += (f8)((i8)v & INT32_MAX), squares[j] += v * v;
      ((uint8_t *)message)[i + j] = packed(v >= 0);
    }
  float others = sum_of((sizes[0] + sizes[1]) + (sizes[2] + sizes[3]));
  bool is_all = first * first > NEARLY_ALL * sum_of((squares[0] + squares[1]) + (squares[2] + squares[3]));
  uint32_t scale = to_bfloat16(is_all ? others / (k - 1) : (others + fabsf(first)) / k);
  message[k / 32] = scale << 16 | (is_all ? to_bfloat16(first) : first >= 0 ? scale : scale ^ 0x8000);
}

/* x += sign * the values of a message. */
static void add_message(f8 *x, int64_t k, const uint32_t *message, float sign) {
  float first = x[0][0] + sign * first_of(message, k), size = sign * scale_of(message, k);
  for (int64_t i = 0; i < k / 8; i++) x[i] += unpacked(message, i, size);
  x[0][0] = first;
}

/* The passes, each for one row ------------------------------------------------------------------------------------ */

#define SCALAR(type, number) ((const type *)argument(call, number)->data)[worker]

/* Where the k entries of this step begin in a row. */
static int64_t start_of(int32_t count, int64_t k, int64_t size) { return (count & (size / k - 1)) * k; }

static void encode_row(const Call *call, int64_t item) {
  int64_t rows = dimension(result(call, 1), -2), size = dimension(result(call, 0), -1) / rows;
  int64_t words = dimension(result(call, 1), -1), k = 32 * (words - 1);
  int64_t entries = count_before(argument(call, 1), 0) / count_before(result(call, 1), -2);
  int64_t worker = item / rows, offset = item % rows * size;
  f8 *residual = (f8 *)result(call, 0)->data + item * size / 8;
  uint32_t *message = (uint32_t *)result(call, 1)->data + item * words;
  if (!SCALAR(bool, 5)) {
    memset(message, 0, 4 * words);
    return;
  }
  ROW(x);
  const f8 *g = (const f8 *)((const float *)argument(call, 1)->data + worker * entries + offset);
  if (entries - offset < size) g = memcpy(memset(x, 0, 4 * size), g, 4 * (entries - offset));
  float factor = SCALAR(float, 2), decay = SCALAR(float, 3), norm = 1 / sqrtf(size);
  if (!IS_DONE_BY(rotate_wide(residual, g, x, size, factor, decay, norm))) {
    for (int64_t i = 0; i < size / 8; i++) {
      __builtin_prefetch(residual + i, 1, 2);
      x[i] = within(factor * g[i]);
    }
    between(x, size / 8);
    for (int64_t i = 0; i < size / 8; i++) residual[i] = decay * residual[i] + norm * x[i];
  }
  f8 *sent = residual + start_of(SCALAR(int32_t, 4), k, size) / 8;
  to_message(sent, k, message);
  add_message(sent, k, message, -1);
}

static void combine_row(const Call *call, int64_t item) {
  int64_t rows = dimension(result(call, 0), -2), size = dimension(result(call, 0), -1), worker = item / rows;
  int64_t words = dimension(result(call, 1), -1), k = 32 * (words - 1), senders = dimension(argument(call, 1), -3);
  f8 *m = (f8 *)result(call, 0)->data + (item * size + start_of(SCALAR(int32_t, 4), k, size)) / 8;
  uint32_t *message = (uint32_t *)result(call, 1)->data + item * words;
  if (!SCALAR(bool, 5)) {
    memset(message, 0, 4 * words);
    return;
  }
  ROW(x);
  memset(x, 0, 4 * k);
  const uint32_t *received = (const uint32_t *)argument(call, 1)->data + (worker * senders * rows + item % rows) * words;
  for (int64_t sender = 0; sender < senders; sender++) add_message(x, k, received + sender * rows * words, 1);
  float decay = SCALAR(float, 2), momentum = SCALAR(float, 3), share = 1.0f / senders;
  for (int64_t i = 0; i < k / 8; i++) {
    f8 mean = share * x[i];
    m[i] = decay * m[i] + mean;
    x[i] = mean + momentum * m[i];
  }
  to_message(x, k, message);
}

/* For a message whose first entry is not one among equals, or that is all zeros. */
static void signs_of_values(const uint32_t *message, int64_t k, int8_t *restrict signs) {
  float scale = scale_of(message, k), first = first_of(message, k), unit = scale > 0;
  ROW(x);
  f8 head = unpacked(message, 0, unit);
  head[0] = fabsf(first) > scale ? first / fmaxf(scale, FLT_MIN) : (first > 0) - (first < 0);
  x[0] = within(head);
  for (int64_t i = 1; i < k / 8; i++) x[i] = within(unpacked(message, i, unit));
  between(x, k / 8);
  const float *sums = (const float *)x;
  for (int64_t i = 0; i < k; i++) signs[i] = (sums[i] > 0) - (sums[i] < 0);
}

static void decode_row(const Call *call, int64_t item) {
  int64_t rows = dimension(result(call, 0), -2), size = dimension(result(call, 0), -1), worker = item / rows;
  int64_t words = dimension(argument(call, 0), -1), k = 32 * (words - 1);
  const uint32_t *message = (const uint32_t *)argument(call, 0)->data + item * words;
  int8_t *restrict signs = (int8_t *)result(call, 0)->data + item * size;
  float scale = scale_of(message, k);
  if (scale > 0 && first_of(message, k) == (message[0] & 1 ? scale : -scale))
    signs_of_bits((const uint8_t *)message, k, signs);
  else signs_of_values(message, k, signs);
  /* H of a row with one block of k entries is H of that block, repeated with the signs of a row of the smaller H. */
  int64_t start = start_of(SCALAR(int32_t, 1), k, size);
  for (int64_t block = k; block < size; block += k) {
    int8_t sign = __builtin_parityll(block & start) ? -1 : 1;
    for (int64_t i = 0; i < k; i++) signs[block + i] = sign * signs[i];
  }
}

/* Stops looking as soon as a flag is set, so of a usual gradient it reads one row and one column. */
static void flag_matrix(const Call *call, int64_t item) {
  int64_t rows = dimension(argument(call, 0), -2), columns = dimension(argument(call, 0), -1);
  const float *x = (const float *)argument(call, 0)->data + item * rows * columns;
  uint8_t *restrict of_row = (uint8_t *)result(call, 0)->data + item * rows;
  uint8_t *restrict of_column = memset((uint8_t *)result(call, 1)->data + item * columns, 0, columns);
  int64_t low = 0, high = columns; /* all columns outside are flagged */
  for (int64_t row = 0; row < rows; row++, x += columns) {
    int any = x[0] != 0;
    if (!any)
      for (int64_t i = 0; i < columns; i++) any |= x[i] != 0;
    of_row[row] = any;
    if (!any) continue;
    for (int64_t i = low; i < high; i++) of_column[i] |= x[i] != 0;
    while (low < high && of_column[low]) low++;
    while (low < high && of_column[high - 1]) high--;
  }
}

#define FOR_EACH_ROW(name, work) HANDLER(name, work, count_before(result(call, 0), -1), dimension(result(call, 0), -1))

HANDLER(one_bit_encode, encode_row, count_before(result(call, 1), -1),
        dimension(result(call, 0), -1) / dimension(result(call, 1), -2))
FOR_EACH_ROW(one_bit_combine, combine_row)
FOR_EACH_ROW(one_bit_decode, decode_row)
FOR_EACH_ROW(one_bit_flags, flag_matrix)
