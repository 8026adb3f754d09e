"""The operations of which the fuzzer composes its programs, as source text.

A line is "TYPE = expression". In an expression each $TYPE stands for an earlier value of that type, and «a|b»
for one of the choices. With n rows of L tokens that have D features, the types are:

    T  float (n, L, D)      F  float (n * L, D)     M  bool (n, L)      S  a float scalar that sums over rows
    E  float (n, L)         V  float (n,)           I  int (n, L), below D

`w` (D, D) is trained, `table` (64,) is closed over, `step` is an integer argument, and `draw(fn)` gives fn a new key.
"""
# ruff: noqa: E501

_UNARY = (
    "«jnp.tanh|jnp.sin|jnp.cos|jnp.arctan|jnp.arcsinh|jnp.abs|jnp.negative|jnp.square|jnp.sign|jnp.floor|jnp.sinc|lax.erf"
    "|jax.nn.relu|jax.nn.gelu|jax.nn.silu|jax.nn.elu|jax.nn.softplus|jax.nn.sigmoid|jax.nn.log_sigmoid|jax.nn.hard_tanh"
    "|jax.nn.mish|jax.nn.leaky_relu|lax.stop_gradient|jnp.nan_to_num|jnp.copy|lax.optimization_barrier»"
)
_BINARY = "«jnp.add|jnp.subtract|jnp.multiply|jnp.maximum|jnp.minimum|jnp.logaddexp|jnp.copysign»"
_REDUCE = (
    "«jnp.sum|jnp.mean|jnp.max|jnp.min|jnp.prod|jnp.var|jnp.ptp|jnp.median|jnp.nanmean|jax.nn.logsumexp»"
)
_ALONG = (
    "«jnp.cumsum|jnp.cumprod|jnp.flip|jnp.sort|jax.nn.softmax|jax.nn.log_softmax|lax.cummax|lax.cumlogsumexp»"
)
_SAMPLE = (
    "«random.uniform(k,|random.normal(k,|random.gumbel(k,|random.exponential(k,|random.laplace(k,|random.gamma(k, 2.0,"
    "|random.beta(k, 1.5, 1.0,|random.truncated_normal(k, -1, 1,|random.t(k, 9.0,»"
)

# Each row of the result follows from the same row of the operands.
BY_ROW = f"""
T = {_UNARY}($T)
E = {_UNARY}($E)
F = {_UNARY}($F)
V = {_UNARY}($V)
T = {_BINARY}($T, $T)
E = {_BINARY}($E, «$E|$V[:, None]|w[0, :L]|$M * 0.5|0.3»)
V = {_BINARY}($V, $V)
F = {_BINARY}($F, «$F|w[1]»)
T = jnp.tanh($T @ «w|w.T|w.astype(jnp.float16).astype(float)»)
F = jnp.tanh($F @ w)
T = jnp.einsum("nld,nmd,nme->nle", $T, $T, $T) / 9
T = jnp.tensordot(w[:L, :L], $T, (1, 1)).swapaxes(0, 1)
T = {_ALONG}(jnp.tanh($T), axis=«1|2»)
E = {_REDUCE}(jnp.tanh($T), axis=2)
V = {_REDUCE}(jnp.tanh($E), axis=1)
T = jax.nn.standardize($T + jnp.arange(D), axis=-1)
T = jnp.roll($T, «1|-2», «1|2»)
T = jnp.pad($T, [(0, 0), (1, 0), (0, 0)], «"constant"|"edge"|"reflect"»)[:, :L]
T = jnp.concatenate([$T[..., :1], $T[..., 1:]], -1)
T = jnp.stack(jnp.unstack($T, axis=1)[::-1], axis=1)
T = jnp.«tril|triu»($T)
T = jnp.repeat($T, 2, axis=2)[..., ::2]
T = jnp.where($M[..., None], $T, «$T|0.0»)
T = jnp.clip($T, -0.5, «0.7|2 + $E[..., None] ** 2»)
T = jnp.sin($T.swapaxes(0, 1)).swapaxes(0, 1)
T = jnp.sin($T.swapaxes(0, 1).reshape(-1, D) @ w).reshape(L, -1, D).swapaxes(0, 1)
T = jnp.fft.irfft(jnp.fft.rfft($T) / 2, D)
T = jnp.linalg.solve(9 * jnp.eye(L) + jnp.tanh($T[..., :L]), $T)
V = jnp.linalg.slogdet(9 * jnp.eye(L) + jnp.tanh($T[..., :L]))[1]
E = jnp.diagonal(jnp.linalg.cholesky((lambda t: t @ t.mT)($T) + jnp.eye(L)), axis1=1, axis2=2)
T = lax.conv($T, w[:L, :L, None] * jnp.ones(3), (1,), "SAME")
T = jax.vmap(lambda t, e: jax.vmap(lambda r: jnp.convolve(r, e, "same"))(t))($T, $E)
T = lax.reduce_window($T, «-jnp.inf, lax.max|0.0, lax.add», (1, 1, 2), (1, 1, 1), "SAME")
T = jax.nn.dot_product_attention(*[$T[:, :, None]] * 3, is_causal=«True|False»)[:, :, 0]
T = jax.image.resize(jax.image.resize($T, (len(x), L, 2 * D), "linear"), x.shape, "nearest")
F = $T.reshape(-1, D)
T = $F.reshape(-1, L, D)
T = jnp.«add|multiply»(*jnp.split(jnp.sin(jnp.concatenate([$T, $T]) @ w), 2))
T = jnp.sin(jnp.stack([$T, $T]) @ w).«sum|max»(0)
E = jnp.sin(jnp.repeat($E, 2, axis=0)).reshape(-1, 2, L).sum(1)
E = jnp.sin(jnp.tile($E, (2, 1))).reshape(2, -1, L).sum(0)
T = w[$I]
T = jax.nn.one_hot($I, D) @ w
I = jnp.«argmax|argmin»($T, axis=2)
I = jnp.argsort($E, axis=1)
I = ($I * 3 + «1|$I|step») % D
I = jnp.searchsorted(jnp.linspace(-1, 1, D - 1), $E)
I = lax.top_k($T, 2)[1][..., 1]
E = lax.top_k($T, 2)[0].sum(-1)
M = «$E > 0.1|$I != 1|~$M|$M ^ $M|jnp.isfinite($E) & $M»
M = jnp.arange(L) <= $I[:, :1]
E = jnp.take_along_axis($T, $I[..., None], 2)[..., 0]
E = optax.softmax_cross_entropy_with_integer_labels($T, $I)
E = -jax.nn.log_softmax($F)[jnp.arange(len(x) * L), $I.ravel()].reshape(-1, L)
V = $E[«jnp|np».arange(len(x)), $I[:, 0] % L]
V = $E.ravel()[jnp.arange(len(x)) * L + $I[:, 0] % L]
E = $E.at[jnp.arange(len(x)), $I[:, 0] % L].«set|add|max»($V)
E = $E.at[:, «0|step»].«set|add|multiply»($V)
V = lax.dynamic_index_in_dim($E, step, 1, False)
V = jax.vmap(lambda e, i: lax.dynamic_slice_in_dim(e, i, 2).sum())($E, $I[:, 0])
E = jax.vmap(lambda e, i: jax.ops.segment_sum(e, i, L))($E, $I)
E = jnp.interp($E, jnp.linspace(-2, 2, D), w[0])
E = jnp.polyval(w[0], jnp.tanh($E))
E = jnp.select([$M, $M], [$E, $E], 0.5)
T = lax.scan(«(lambda f: f)|jax.checkpoint»(lambda t, w: (jnp.tanh(t @ w), None)), $T, jnp.stack([w, w.T]))[0]
T = lax.scan(lambda h, t: (jnp.tanh(h @ w + t),) * 2, jnp.zeros((len(x), D)), $T.swapaxes(0, 1))[1].swapaxes(0, 1)
T = lax.associative_scan(jnp.add, $T, axis=1)
V = lax.fori_loop(0, L, lambda i, v: jnp.tanh(v + $E[:, i]), $V)
T = lax.map(lambda t: jnp.tanh(t @ w), $T«|, batch_size=1»)
F = lax.map(lambda f: jnp.tanh(f @ w), $F, batch_size=L)
F = lax.map(lambda f: jnp.tanh(f @ w), $F.reshape(L, -1, D)).reshape(-1, D)
F = jnp.concatenate([jnp.tanh(f @ w) for f in «jnp.split($F, L)|$F.reshape(L, -1, D)»])
T = jax.checkpoint(lambda t: jnp.sin(t @ w))($T)
E = lax.cond(«step > 0|mask.any()», jnp.sin, jnp.cos, $E)
V = jax.vmap(lambda v, i: lax.switch(i, [jnp.sin, jnp.cos, jnp.abs], v))($V, $I[:, 0])
V = $V * jax.vmap(lambda i: lax.while_loop(lambda s: s < 5, lambda s: s + 2, i))($I[:, 0]) / 5
E = jax.vmap(jax.grad(lambda e: jnp.sin(e @ w[:L]).sum()))($E)
T = jax.jvp(jnp.tanh, ($T,), ($T,))[1]
F = experts($F, w, bias=«None|"gather"|"repeat"|"bounds"»)
V = $V * draw(lambda k: {_SAMPLE} (len(x),)))
E = $E + draw(lambda k: {_SAMPLE} (len(x), L)))
T = $T * draw(lambda k: random.dirichlet(k, jnp.ones(D), (len(x), L)))
E = $E * draw(lambda k: «random.poisson(k, 50.0,|random.randint(k, minval=0, maxval=99, shape=» (len(x), 9)))[:, :L] / 50
T = $T * draw(lambda k: random.bernoulli(k, 0.5, (len(x), 64)))[:, None, :D]
V = $V * draw(lambda k: jax.vmap(random.normal)(random.split(k, len(x))))
V = $V * draw(lambda k: jax.vmap(lambda i: random.normal(random.fold_in(k, i)))(jnp.arange(len(x))))
"""

# Rows use their position or their number. Under gossip these are the worker's own, so that route is not compared.
BY_POSITION = f"""
V = $V * «jnp.arange(len(x))|jnp.linspace(0, 1, len(x))|np.arange(len(x))|jnp.arange(len(x)) % 2|jnp.arange(1, len(x) + 1)» / 8
V = $V * table[«jnp.arange(len(x))|step * len(x) + jnp.arange(len(x))|$I[:, 0]|:len(x)»]
V = $V * «lax.dynamic_slice_in_dim(table, step * len(x), len(x))|table[3 : len(x) + 3]»
V = $V + «jnp.ones(len(x))|jnp.full(len(x), w[0, 0])|jnp.zeros_like($V)|(jnp.arange(len(x)) < 5)»
V = {_BINARY}($V, len(x) / 8)
V = $V * draw(lambda k: lax.rng_bit_generator(random.bits(k, (4,), "uint32"), (len(x),))[1] / 2.0**32)
"""

# Rows use a statistic of all rows. With micro-batches or gossip that is the part's own, so those routes are not compared.
WITH_STATISTICS = """
T = $T - $T.«mean|max|min»(«0|(0, 1)|None»)
E = jax.nn.standardize($E + $V[:, None] ** 2, axis=«0|None», epsilon=0.1)
V = jax.nn.«softmax|log_softmax»($V)
E = $E * jnp.tanh($S)
F = $F @ ($F.T @ $F) / (len(x) * L)
E = $E * jax.ops.segment_sum($E.ravel(), $I.ravel(), D)[$I] / len(x)
E = lax.cond(«$S > 0.2|$M.any()», jnp.sin, jnp.cos, $E)
S = «jnp.sqrt($S ** 2 + 1)|$S * $S|jnp.log1p($S ** 2)|$S / (1 + $S ** 2)»
S = «$V.max()|$E.min()|jax.nn.logsumexp($E)|$V.var()|jnp.linalg.norm($E + 2)|jnp.cov($V, $V).sum()»
"""

# These bring rows together, and may be refused.
MIXING = f"""
V = {_ALONG}(jnp.tanh($V), axis=0)
E = jnp.roll($E, «1|len(x) // 2», 0)
V = jax.nn.logsumexp($E @ $E.T, 1)
V = jnp.diff($V, prepend=0.0)
V = $V[«jnp.arange(len(x)) + $I[:, 0]|jnp.where($M[:, 0], 0, jnp.arange(len(x)))|jnp.arange(len(x)) // 2|$I[:, 0]»]
V = $V[«jnp.minimum(jnp.arange(len(x)), 2)|jnp.maximum(jnp.arange(len(x)), $I[:, 0])|jnp.arange(len(x)) ^ 1|jnp.argsort($V)»]
V = $E.ravel()[jnp.arange(len(x)) * L + «jnp.arange(len(x))|L|step»]
V = $V * $V[«0|-1|step»]
V = $V.at[«0|step|$I[:, 0]»].«set|add»(1.0)
V = $V * «jnp.argsort($V)|jnp.argsort(jnp.argsort($V))|jnp.argmax($V)|jnp.median($V)|jnp.prod(jnp.tanh($V) + 1)»
V = jnp.sort($V).reshape(-1, 2).max(1).repeat(2)
V = jnp.sin($E.T.reshape(-1, 2).max(1)).repeat(2).reshape(L, -1).sum(0)
V = jnp.sin($E.T.reshape(-1, L).max(1))
V = $V.reshape(2, -1).max(1).repeat(len(x) // 2)
V = $V.reshape(«2|4», -1).T.ravel()
V = jnp.concatenate([f(v) for f, v in zip((jnp.sin, jnp.cos), jnp.split($V, 2))])
V = jnp.concatenate(«jnp.split($V, 2)[::-1]|jnp.split($V, 2)[:1] * 2|[v - v.mean() for v in jnp.split($V, 2)]»)
V = jnp.convolve($V, w[0, :3], "same")
V = jnp.fft.fft($V).real
V = lax.scan(lambda h, v: (h / 2 + v, h), 0.0, $V)[1]
V = lax.scan(lambda i, v: (i + 1, v * i), 0.0, $V)[1]
V = lax.reduce_window($V, 0.0, lax.add, (2,), (1,), "SAME")
V = $V * «jnp.tile(table[:2], len(x) // 2)|jnp.repeat(table[:2], len(x) // 2)|jnp.resize(table[:3], len(x))»
V = $V * «jnp.pad(table[:2], (0, len(x) - 2))|table[-len(x):]|table[::-1][:len(x)]|jnp.eye(len(x), 3).sum(1)|jnp.tri(len(x), 3).sum(1)»
V = $V * «jnp.bincount($I[:, 0], length=len(x))|jnp.zeros(len(x)).at[jnp.arange(3)].set(1.0)|jnp.nonzero($M[:, 0], size=len(x))[0]»
V = $V * jnp.repeat(w[0], jnp.bincount($I[:, 0], length=D), total_repeat_length=len(x))
E = lax.ragged_dot($E, jnp.stack([w[:L, :L], w[-L:, -L:]]), jnp.bincount($I[:, 0] % 2, length=2))
V = $V * draw(lambda k: «random.permutation(k, 64)[:len(x)]|random.choice(k, 64, (len(x),), False)|random.permutation(k, len(x))»)
S = «$V[:len(x) // 2].mean()|$V[::2].mean()|$V[1:].mean()|lax.top_k($V, 3)[0].mean()|jnp.trace($E)|$V[:3].sum()»
S = sum(«i * v.sum()|v.max()|v.sum() ** 2|v[0]» for i, v in enumerate(jnp.split($V, 2)))
S = lax.fori_loop(0, «2|1», lambda i, s: s + «1|i» * lax.dynamic_slice_in_dim($V, i * «(len(x) // 2)|1», len(x) // 2).sum(), 0.0)
"""

# Sums over rows, and their quotients with counts. A loss is the last S, so it has one of these.
MEANS = """
S = $E.«mean()|sum() / 40|sum() / len(x)|mean(1).mean()|sum(0).mean() / len(x)»
S = «jnp.mean($V)|jnp.vdot($V, $V) / len(x)|jnp.einsum("nld,nld->", $T, $T) / x.size|jnp.mean($F ** 2)»
S = ($E * mask).sum() / «mask.sum()|jnp.maximum(mask.sum(), 1)|(mask.sum() + 1e-8)|jnp.count_nonzero(mask)»
S = «jnp.mean($E, where=mask)|jnp.average($E, weights=mask)|jnp.sum($E * (mask / mask.sum()))»
S = (lambda s: «jnp.nan_to_num(s)|jnp.where(jnp.isfinite(s), s, 0)|jnp.minimum(s, 1e30)|jnp.clip(s, -1e30, 1e30)»)(($E * mask).sum() / mask.sum())
S = jnp.nanmean(jnp.where(mask, $E, jnp.nan))
S = lax.cond(mask.any(), lambda e: (e * mask).sum() / mask.sum(), lambda e: 0.0, $E)
S = sum(map(«(lambda f: f)|jax.checkpoint|jax.jit»(lambda f, m: (jnp.tanh(f @ w).sum(1) * m).sum()), jnp.split($F, L), jnp.split(mask.ravel(), L))) / mask.sum()
S = «sum|(lambda s: jnp.stack(s).sum())»([jnp.sin($F[i * len(x) : (i + 1) * len(x)] @ w).sum() for i in range(L)]) / len(x)
S = sum(jnp.sin(f @ w).mean() for f in $F.reshape(L, -1, D)) / L
S = lax.fori_loop(0, L, lambda i, s: s + jnp.sin(lax.dynamic_slice_in_dim($F, i * len(x), len(x)) @ w).sum(), 0.0) / mask.sum()
S = lax.fori_loop(0, L, lambda i, s: s + jnp.sin($F.reshape(L, -1, D)[i] @ w).sum(), 0.0) / mask.sum()
S = lax.fori_loop(0, len(x), lambda i, s: s + jnp.sin(«lax.dynamic_slice_in_dim($F, i * L, L)|$T[i]» @ w).sum(), 0.0) / mask.sum()
S = lax.scan(lambda s, f: (s + jnp.sin(f @ w).sum(), None), 0.0, $F.reshape(«L, -1|-1, L», D))[0] / mask.sum()
S = lax.scan(lambda s, v: (s + v / len(x), None), 0.0, $V)[0]
S = $S «+|-» «$S / 2|jnp.sum(w**2)|1.0»
"""

# Auxiliary values, which add up over rows, and others, which micro-batches may refuse.
TOTALS = """
A = «$S|jnp.exp(jnp.tanh($S))|$V|$E|$I|$F|$E.sum(0)|$T.mean((0, 1))|$E.max()|$V.min()|$M.any()|$M.all(0)|$M.sum()|len(x) * 1.0»
A = «($I == 1).mean()|(($I == 1) * mask).sum() / mask.sum()|jnp.bincount($I.ravel(), length=D)|$E.T @ $E|jnp.sqrt(jnp.mean($E ** 2))»
"""
SPREADS = """
A = «$V.std()|$E.var(0)|jax.nn.logsumexp($V)|jnp.histogram($E, 3)[0]|($V > $V.mean()).mean()|$V - $V.mean()|jnp.ptp($V)»
"""
