/* AdamW and AdamS in one pass, for CPUs, where XLA makes a loop for each result; reference.py says what it computes. */

#include "_native.h"

enum { PIECE = 16384 };

typedef struct {
  float ok, factor, eta, lam, b1, rest1, b2, rest2, eps, m_scale, v_scale, change;
} Numbers;

static int64_t workers_of(const Call *call) { return count_before(argument(call, 0), -1); }
static int64_t size_of(const Call *call) { return count_before(argument(call, 1), 0) / workers_of(call); }

/* `out` may be theta. AdamS has no v. */
INLINE void pass(Numbers s, int64_t n, const float *g, const float *theta, float *out, float *m, float *v, bool has_v) {
  for (int64_t i = 0; i < n; i += 8) {
    f8 gradient = s.factor * load(g, i, n, 0), old = load(m, i, n, 0), x = load(theta, i, n, 0);
    f8 first = s.b1 * old + s.rest1 * gradient;
    f8 second = s.b2 * (has_v ? load(v, i, n, 0) : old * old) + s.rest2 * (gradient * gradient);
    f8 update = -s.eta * (s.m_scale * first / (root(s.v_scale * second) + s.eps) + (s.lam ? s.lam * x : (f8){0}));
    store(m, i, n, first), store(out, i, n, s.change ? update : where(update == 0, x, x + update));
    if (has_v) store(v, i, n, second);
  }
}

static void adam(const Call *call, int64_t item) {
  int64_t size = size_of(call), worker = item / parts(size, PIECE), first = item % parts(size, PIECE) * PIECE;
  int64_t at = worker * size + first, n = least(PIECE, size - first);
  Numbers s = ((const Numbers *)argument(call, 0)->data)[worker];
  const float *g = floats(call, 1) + at, *theta = floats(call, 2) + at;
  float *out = written(call, 0) + at, *m = written(call, 1) + at;
  if (!s.ok)
    for (int64_t i = 0; s.change && i < n; i++) out[i] = -0.0f;
  else if (call->rets.size == 3) pass(s, n, g, theta, out, m, written(call, 2) + at, true);
  else pass(s, n, g, theta, out, m, NULL, false);
}

HANDLER(dense_pass_adam, adam, workers_of(call) * parts(size_of(call), PIECE), least(PIECE, size_of(call)))
