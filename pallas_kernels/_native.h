/* What the CPU kernels share: vectors, XLA's buffers, the threads of the device, and a handler's entry. See _native.py. */

#include <fenv.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "xla/ffi/api/c_api.h"

#define INLINE static inline __attribute__((always_inline))
#define UNROLLED _Pragma("GCC unroll 8")

INLINE int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }
INLINE int64_t parts(int64_t total, int64_t each) { return (total + each - 1) / each; }

/* Vectors ----------------------------------------------------------------------------------------------------------- */

typedef float f8 __attribute__((vector_size(32), aligned(4)));
typedef int32_t i8 __attribute__((vector_size(32), aligned(4), may_alias));
typedef uint32_t u8 __attribute__((vector_size(32), aligned(4), may_alias));

#ifdef __clang__
#define MIX(x, y, ...) __builtin_shufflevector(x, y, __VA_ARGS__)
#else
#define MIX(x, y, ...) __builtin_shuffle(x, y, (i8){__VA_ARGS__})
#endif

static const i8 LANES = {0, 1, 2, 3, 4, 5, 6, 7}, LANE_BITS = {1, 2, 4, 8, 16, 32, 64, 128};

INLINE f8 where(i8 is_set, f8 a, f8 b) { return (f8)((is_set & (i8)a) | (~is_set & (i8)b)); }
INLINE float sum_of(f8 x) { return ((x[0] + x[1]) + (x[2] + x[3])) + ((x[4] + x[5]) + (x[6] + x[7])); }

INLINE uint8_t packed(i8 is_set) {
#ifdef __AVX2__
  return __builtin_ia32_movmskps256((f8)is_set);
#else
  i8 x = is_set & LANE_BITS;
  return x[0] | x[1] | x[2] | x[3] | x[4] | x[5] | x[6] | x[7];
#endif
}

INLINE f8 root(f8 x) {
#if defined(__AVX2__) && !defined(__clang__) /* clang makes one instruction of the loop */
  return __builtin_ia32_sqrtps256(x);
#else
  for (int i = 0; i < 8; i++) x[i] = __builtin_sqrtf(x[i]);
  return x;
#endif
}

/* A WIDE function does with AVX-512 what other code does without, bit for bit, or returns false to leave a case to that. */
#ifdef __AVX2__
#define WIDE __attribute__((target("avx512f"))) static
#define IS_DONE_BY(call) (__builtin_cpu_supports("avx512f") && call)
#else
#define IS_DONE_BY(call) false
#endif

/* The vector at entry i of an array of n; `fill` stands behind its end. */
INLINE f8 load(const float *x, int64_t i, int64_t n, float fill) {
  if (__builtin_expect(i + 8 <= n, 1)) return *(const f8 *)(x + i);
  f8 v = (f8){0} + fill;
#ifdef __AVX2__
  i8 exists = LANES < (int32_t)(n - i);
  return where(exists, __builtin_ia32_maskloadps256((const void *)(x + i), exists), v);
#else
  for (int64_t j = i; j < n; j++) v[j - i] = x[j];
  return v;
#endif
}

INLINE void store(float *x, int64_t i, int64_t n, f8 v) {
  if (__builtin_expect(i + 8 <= n, 1)) *(f8 *)(x + i) = v;
#ifdef __AVX2__
  else __builtin_ia32_maskstoreps256((void *)(x + i), LANES < (int32_t)(n - i), v);
#else
  else for (int64_t j = i; j < n; j++) x[j] = v[j - i];
#endif
}

typedef union {
  float number;
  uint32_t bits;
} Word;

/* To the nearest, and ties to even. */
INLINE uint32_t to_bfloat16(float x) {
  uint32_t bits = (Word){.number = x}.bits;
  return x != x ? 0x7FC0 : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
}

/* Buffers ----------------------------------------------------------------------------------------------------------- */

typedef XLA_FFI_CallFrame Call;

static const XLA_FFI_Buffer *argument(const Call *call, int number) { return call->args.args[number]; }
static const XLA_FFI_Buffer *result(const Call *call, int number) { return call->rets.rets[number]; }
INLINE const float *floats(const Call *call, int number) { return argument(call, number)->data; }
INLINE float *written(const Call *call, int number) { return result(call, number)->data; }

/* Dimensions count from the end, -1 for the last, since a vmap puts its own in front. */
static int64_t dimension(const XLA_FFI_Buffer *x, int from_end) { return x->dims[x->rank + from_end]; }

/* The product of all dimensions before that one. */
static int64_t count_before(const XLA_FFI_Buffer *x, int from_end) {
  int64_t count = 1;
  for (int64_t i = 0; i < x->rank + from_end; i++) count *= x->dims[i];
  return count;
}

/* Room for as many floats from the start of a cache line on. glibc's aligned_alloc would leave gaps in the heap. */
static inline float *scratch(int64_t count) {
  void *block = malloc(4 * count + 64);
  if (!block) fputs("error: a CPU kernel is out of memory.\n", stderr), abort();
  void **start = (void **)(((uintptr_t)block + 64) & -(uintptr_t)64);
  start[-1] = block;
  return (float *)start;
}

static inline void release_scratch(float *start) { free(((void **)start)[-1]); }

/* Threads ----------------------------------------------------------------------------------------------------------- */

typedef void Work(const Call *call, int64_t item);

typedef struct {
  const Call *call;
  Work *work;
  int64_t items, at_once;
  fenv_t rounding;
  _Atomic int64_t next, done, holders;
} Job;

static void take_items(Job *job) {
  for (int64_t first; (first = atomic_fetch_add(&job->next, job->at_once)) < job->items;) {
    int64_t end = first + job->at_once < job->items ? first + job->at_once : job->items;
    for (int64_t item = first; item < end; item++) job->work(job->call, item);
    atomic_fetch_add(&job->done, end - first);
  }
}

static void release(Job *job) {
  if (atomic_fetch_sub(&job->holders, 1) == 1) free(job);
}

static void help(void *data) {
  /* With the caller's treatment of subnormal numbers, or a result would depend on the thread that computed it. */
  Job *job = data;
  fenv_t own;
  fegetenv(&own), fesetenv(&job->rounding);
  take_items(job);
  fesetenv(&own);
  release(job);
}

static bool failed(const Call *call, XLA_FFI_Error *error) {
  XLA_FFI_Error_Destroy_Args args = {XLA_FFI_Error_Destroy_Args_STRUCT_SIZE, NULL, error};
  if (error) call->api->XLA_FFI_Error_Destroy(&args);
  return error != NULL;
}

static int64_t threads_of(const Call *call) {
  int64_t threads = 1;
  XLA_FFI_ThreadPool_NumThreads_Args pool = {XLA_FFI_ThreadPool_NumThreads_Args_STRUCT_SIZE, NULL, call->ctx, &threads};
  return failed(call, call->api->XLA_FFI_ThreadPool_NumThreads(&pool)) ? 1 : threads;
}

/* Calls work(call, item) for each item of about `entries` entries.

   The caller takes items too, and waits only for those that others have begun: the threads of the pool may all be waiting for
   it in a collective. A helper that starts late finds nothing left, so the job outlives the call. */
static void in_parallel(const Call *call, Work *work, int64_t items, int64_t entries) {
  int64_t at_once = 1 + (1 << 17) / (entries + 1), threads = items < 2 * at_once ? 1 : threads_of(call);
  Job *job = threads < 2 ? NULL : malloc(sizeof *job);
  if (!job) {
    for (int64_t item = 0; item < items; item++) work(call, item);
    return;
  }
  *job = (Job){.call = call, .work = work, .items = items, .at_once = at_once, .holders = 1};
  fegetenv(&job->rounding);
  for (int64_t helper = 1; helper < threads && helper < items / at_once; helper++) {
    XLA_FFI_ThreadPool_Schedule_Args task = {XLA_FFI_ThreadPool_Schedule_Args_STRUCT_SIZE, NULL, call->ctx, help, job};
    atomic_fetch_add(&job->holders, 1);
    if (failed(call, call->api->XLA_FFI_ThreadPool_Schedule(&task))) atomic_fetch_sub(&job->holders, 1);
  }
  take_items(job);
  while (atomic_load(&job->done) < items) sched_yield();
  release(job);
}

/* XLA first calls a handler without buffers, to learn which version of its interface that was compiled for. */
static bool tells_version(Call *call) {
  if (!call->extension_start || call->extension_start->type != XLA_FFI_Extension_Metadata) return false;
  XLA_FFI_Metadata *about = ((XLA_FFI_Metadata_Extension *)call->extension_start)->metadata;
  about->api_version = (XLA_FFI_Api_Version){XLA_FFI_Api_Version_STRUCT_SIZE, NULL, XLA_FFI_API_MAJOR, XLA_FFI_API_MINOR};
  about->traits = 0;
  return true;
}

/* The first argument is empty under a vmap over nothing. */
#define HANDLER(name, work, items, entries)                            \
  XLA_FFI_Error *name(Call *call) {                                    \
    if (!tells_version(call) && count_before(argument(call, 0), 0))    \
      in_parallel(call, work, items, entries);                         \
    return NULL;                                                       \
  }
