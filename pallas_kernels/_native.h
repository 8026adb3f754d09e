/* What a CPU kernel needs of XLA: its buffers, a handler's entry, and the threads of the device. See _native.py. */

#include <fenv.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "xla/ffi/api/c_api.h"

typedef XLA_FFI_CallFrame Call;

static const XLA_FFI_Buffer *argument(const Call *call, int number) { return call->args.args[number]; }
static const XLA_FFI_Buffer *result(const Call *call, int number) { return call->rets.rets[number]; }

/* Dimensions count from the end, -1 for the last, since a vmap puts its own in front. */
static int64_t dimension(const XLA_FFI_Buffer *x, int from_end) { return x->dims[x->rank + from_end]; }

/* The product of all dimensions before that one. */
static int64_t count_before(const XLA_FFI_Buffer *x, int from_end) {
  int64_t count = 1;
  for (int64_t i = 0; i < x->rank + from_end; i++) count *= x->dims[i];
  return count;
}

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

/* Calls work(call, item) for each item of about `entries` entries.

   The caller takes items too, and waits only for those that others have begun: the threads of the pool may all be waiting for
   it in a collective. A helper that starts late finds nothing left, so the job outlives the call. */
static void in_parallel(const Call *call, Work *work, int64_t items, int64_t entries) {
  int64_t threads = 1, at_once = 1 + (1 << 17) / (entries + 1);
  XLA_FFI_ThreadPool_NumThreads_Args pool = {XLA_FFI_ThreadPool_NumThreads_Args_STRUCT_SIZE, NULL, call->ctx, &threads};
  bool alone = items < 2 * at_once || failed(call, call->api->XLA_FFI_ThreadPool_NumThreads(&pool));
  Job *job = alone ? NULL : malloc(sizeof *job);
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

#define HANDLER(name, work, items, entries)                            \
  XLA_FFI_Error *name(Call *call) {                                    \
    if (!tells_version(call)) in_parallel(call, work, items, entries); \
    return NULL;                                                       \
  }
