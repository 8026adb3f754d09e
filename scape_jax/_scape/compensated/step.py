"""Takes one step of SCAPE's compensated rule on one worker.

The rule is our change to arXiv 2607.01678, Algorithm 1. With tau the steps since an entry was sent, worker n of W computes

    g^n  <- g^n min(1, c sqrt(W) / |g^n|)                  clipped before it joins the residual, so none is clipped away
    mt^n  = b1 m_{t-1} + (1-b1) g^n + e^n                  the first moment, as far as this worker knows it
    ghat  = mean_n x^n,  x^n = g^n + e^n / (1-b1)          in int8, at one entry of each window
    z     = |sum_n x^n| / sqrt(sum_n (x^n)^2)              how far the workers agree there, in two bits
    m_t   = b1 m_{t-1} + (1-b1) ghat                       there; elsewhere mt^n becomes the residual e^n
    v_t   = b2 m_{t-1}^2 + (1-b2) (ghat / s)^2             s(tau, z, t) makes the step s times as long
    m_t  <- k m_t                                          after the update; k(tau, t) forgets what is stale

and selects the next entries, those with the largest tau |mt^n|, in a shard of the windows that rotates with every exchange.
The state's array h holds m_{t-1} at the entries that the last step sent, and e^n elsewhere.
`waits.py` has s and k, and the point at which a worker computes g^n. `buffers.py` selects, and adds up the residuals.

During the density warm-up a step repeats its exchange, for entries that it has not sent yet. So one loop serves all
densities, and XLA updates the state in place. It would copy whatever passes through a conditional. The host of a GPU waits
for the device to learn whether a loop goes on, so a step that is known to come after the warm-up is compiled without one.

`plain.compensated_step` is the same in a few lines.
"""

import dataclasses
import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.arrays.shared_code import share_trace, split
from _scape_common.mesh.axis import assume_replicated, mark_varying
from _scape_common.typing import Grads, OptState, Scalar
from scape_jax._core import collectives
from scape_jax._core.exchange import Control, Gradients, StepStats, all_reduce_mean
from scape_jax._core.layout import LeafLayout
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._core.state_layout import check_local_state
from scape_jax._core.step_args import StepArgs
from scape_jax._scape.checksum import Checksum, compute_checksum
from scape_jax._scape.compensated import buffers, masters, waits
from scape_jax._scape.compensated.buffers import Buffers
from scape_jax._scape.compensated.exchange import Exchanged, Uncompressed, exchange
from scape_jax._scape.compensated.windows import Windows, count_exchanges
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.output import OutputSpec
from scape_jax._scape.state import init

STEADY = 1  # the density level after the warm-up
_NOWHERE = 2**31 - 1  # a position beyond every leaf, at which nothing is written


class _Entries(NamedTuple):
    """Holds the entries that an exchange sends, one from each window of each leaf."""

    at: jax.Array  # the position in the leaf
    is_due: jax.Array  # not so for padding, and once a short window has run out of entries
    m_prev: jax.Array
    e: jax.Array
    g: jax.Array  # before clipping
    tau: jax.Array


class _Progress(NamedTuple):
    """Holds the state of the loop over a step's exchanges."""

    done: jax.Array  # int32 (), exchanges so far
    ok: jax.Array  # bool (), whether the step is taken; the first exchange decides that
    leaves: list[Buffers]
    averaged: Uncompressed
    weights: list[masters.Weights] | None  # with sharded=True


@dataclasses.dataclass(frozen=True, eq=False)
class _Step:
    """Holds what all exchanges of a step share, and runs them."""

    opts: ScapeOptions
    state: Any
    layouts: list[LeafLayout]  # of the sparse leaves
    clip_factor: jax.Array
    local: Uncompressed
    checksum: Checksum
    is_steady: bool  # whether the warm-up is known to be over

    @functools.cached_property
    def num_workers(self) -> int:
        return collectives.axis_size(self.opts.axis_name)

    @functools.cached_property
    def windows(self) -> list[Windows]:
        return [Windows(lay.size, self.opts.window, self.num_workers) for lay in self.layouts]

    def run_exchanges(self, leaves: list[Buffers], weights: list[masters.Weights] | None) -> _Progress:
        """Exchanges as often as the density warm-up asks for. A skipped step stops after once, and changes nothing."""
        start = _Progress(jnp.zeros((), jnp.int32), jnp.ones((), bool), leaves, self.local.zeros(), weights)
        if self.is_steady:
            return self._advance(total=1, now=start)
        total = count_exchanges(self.opts.window, self.opts.density_warmup_steps, self.state.count)
        return lax.while_loop(
            lambda x: x.ok & (x.done < total), functools.partial(self._advance, total), start
        )

    def _advance(self, total: jax.Array | int, now: _Progress) -> _Progress:
        """Runs one of a step's `total` exchanges: sends one entry of each window, updates it, and agrees on the next."""
        opts, count = self.opts, self.state.count
        rotation = (self.state.rotation + now.done + 1) % self.num_workers
        selected = self._select(now.leaves, rotation, goes_on=now.done + 1 < total)
        at, is_due, m_prev, residual, grad, wait = self._read(now.leaves)

        corrected = self.clip_factor * grad + residual / (1 - opts.b1)
        sent = jnp.where(is_due, corrected, 0.0)
        ghat, agreement, offsets, averaged = self._exchange(now, sent, selected, rotation)
        length = waits.step_length(opts, wait, agreement, count)
        m, direction = _adams(opts, count, ghat, m_prev, length)
        m = m * waits.kept_momentum(opts, wait, count)

        _, ok, _ = self.decide(averaged)
        leaves, weights = self._write(now, jnp.where(ok & is_due, at, _NOWHERE), m, direction, offsets)
        return _Progress(now.done + 1, ok, leaves, averaged, weights)

    def _select(self, leaves: list[Buffers], rotation: jax.Array, goes_on: jax.Array) -> list[jax.Array]:
        """Returns each leaf's next offsets in the shard that this worker owns now."""
        shard = (collectives.worker_index(self.opts.axis_name) + rotation) % self.num_workers
        shard, goes_on = materialize_on_cpu((shard, goes_on))
        select = share_trace(functools.partial(buffers.select, self.opts), share_fusions=True)
        pairs = zip(self.windows, leaves, strict=True)
        return [select(windows, leaf, self.clip_factor, shard, goes_on) for windows, leaf in pairs]

    def _read(self, leaves: list[Buffers]) -> _Entries:
        by_leaf = map(share_trace(buffers.gather), self.windows, leaves, strict=True)
        at, h, g, tau = map(jnp.concatenate, zip(*by_leaf, strict=True))
        m_prev = assume_replicated(jnp.where(tau == 1, h, 0.0), self.opts.axis_name)
        e = jnp.where(tau == 1, 0.0, h)
        return _Entries(at, is_due=tau != buffers.SENT, m_prev=m_prev, e=e, g=g, tau=jnp.maximum(tau, 1))

    def _exchange(
        self, now: _Progress, values: jax.Array, selected: list[jax.Array], rotation: jax.Array
    ) -> Exchanged:
        """Runs an exchange. A later one keeps the dense leaves and scalars that the step's first has averaged."""
        is_first = self.is_steady or now.done == 0
        result = exchange(self.opts, self.windows, values, selected, rotation, self.local, is_first)
        averaged = jax.tree.map(functools.partial(jnp.where, is_first), result.averaged, now.averaged)
        return result._replace(averaged=averaged)

    def _write(
        self, now: _Progress, at: jax.Array, m: jax.Array, u: jax.Array, offsets: list[jax.Array]
    ) -> tuple[list[Buffers], list[masters.Weights] | None]:
        """Writes an exchange's results into the leaves, and into the master weights if there are any."""
        sizes = [windows.slots for windows in self.windows]
        positions, moments, directions = (split(x, sizes) for x in materialize_on_cpu((at, m, u)))
        scatter = share_trace(buffers.scatter_elementwise if self.is_steady else buffers.scatter)
        per_leaf = zip(self.windows, now.leaves, positions, moments, directions, offsets, strict=True)
        leaves = [scatter(*arguments) for arguments in per_leaf]
        if now.weights is None:
            return leaves, None
        weights = masters.update_weights(
            self.opts, self.layouts, now.weights, positions, directions, self.state.scale
        )
        return leaves, weights

    def decide(self, averaged: Uncompressed) -> tuple[StepStats, jax.Array, jax.Array | None]:
        """Returns the statistics, whether the step is taken, and whether the workers' dense moments agree."""
        norm_and_factor, (flag, loss) = averaged.control[:2], averaged.control[2:]
        control, moments_agree = self.checksum.compare(Control(flag * self.num_workers, loss))
        return *self.opts.decide_from_local_norms(norm_and_factor, control, self.state.stats), moments_agree


def take_step(
    opts: ScapeOptions,
    emit: OutputSpec,
    updates: Grads,
    state: OptState,
    extra_args: StepArgs,
    scale: Scalar = None,
) -> tuple[Any, Any]:
    """Takes one step on this worker's gradients, and returns (the updates or new parameters, the new state).

    Args:
      emit: turns each leaf's direction u_t into its update or its new value.
      updates, state, extra_args: as optax gives them to `update`.
      scale: with sharded=True, the factor that weight decay has accumulated after this step.
    """
    make_state = functools.partial(init, opts)
    state = check_local_state(state, make_state, updates, extra_args.get("parts"))
    # The norm reveals inf and NaN at no cost, unless they must be replaced before it is taken.
    flag: StepArgs = {"nonfinite": jnp.zeros((), jnp.float32)} if opts.skip_nonfinite else {}
    gradients = opts.gradients(updates, state, make_state, flag | extra_args, always_check_finite=True)
    layouts, treedef = opts.layouts(updates)
    checksum = _checksum_dense_moments(opts, treedef.flatten_up_to(state.h), layouts)

    if any(layout.sparse for layout in layouts):
        is_steady = extra_args.get("level") == STEADY
        results = _step_sparse_leaves(opts, emit, gradients, layouts, state, checksum, scale, is_steady)
    else:
        results = _average_densely(opts, gradients, state, checksum)
    dense_directions, state = _step_dense_leaves(opts, treedef, results)

    ok, outputs = results.ok, dict(results.copies)
    for i, direction in (results.directions | dense_directions).items():
        if i not in outputs:
            outputs[i] = emit.leaf(i, LeafMask(), direction, ok)
    if scale is not None:
        state = state._replace(scale=jnp.where(ok, scale, state.scale))
    state = state._replace(count=jnp.where(ok, optax.safe_increment(state.count), state.count))
    return treedef.unflatten([outputs[i] for i in range(len(layouts))]), state


def _checksum_dense_moments(opts: ScapeOptions, h: list[jax.Array], layouts: list[LeafLayout]) -> Checksum:
    """Returns a checksum of the dense leaves' moments, which differ between workers if such a leaf used to be sparse.

    Sparse leaves need none, since their ages tell moments from residuals under any settings.
    """
    unmasked = [(x, None) for x, layout in zip(h, layouts, strict=True) if not layout.sparse]
    return compute_checksum(unmasked, density=1, axis_name=opts.axis_name)


def _step_dense_leaves(
    opts: ScapeOptions, treedef: Any, results: _Results
) -> tuple[dict[int, jax.Array], Any]:
    """Applies AdamS to the dense leaves' mean gradients, and returns their directions and the state with their moments."""
    state, directions = results.state, {}
    h = treedef.flatten_up_to(state.h)
    for i, ghat in results.dense_means.items():
        m_prev = assume_replicated(h[i][0], opts.axis_name)
        if results.moments_agree is not None:
            # Moments that differ between the workers start again from zero.
            m_prev = jnp.where(results.moments_agree, m_prev, 0.0)
        m, directions[i] = _adams(opts, state.count, ghat, m_prev, length=1.0)
        h[i] = jnp.where(results.ok, m[None], h[i])
    return directions, state._replace(h=treedef.unflatten(h))


class _Results(NamedTuple):
    """Holds the results of a step's exchanges. The dictionaries have the leaves' indices as their keys."""

    directions: dict[int, jax.Array]  # u_t of the sparse leaves
    dense_means: dict[int, jax.Array]  # the mean gradient of the others
    state: Any  # with the sparse leaves' new buffers, and the statistics
    ok: jax.Array
    moments_agree: jax.Array | None
    copies: dict[int, jax.Array]  # the sparse leaves' new working copy, with sharded=True


def _average_densely(
    opts: ScapeOptions, gradients: Gradients, state: OptState, checksum: Checksum
) -> _Results:
    """Exchanges a tree without sparse leaves as dense AdamS does, which can clip the mean itself."""
    control = checksum.add_to(gradients.control)
    means, control = all_reduce_mean(gradients.float32, control, opts.axis_name, opts.dense_dtype)
    control, moments_agree = checksum.compare(control)
    means, stats, ok = opts.clip_average(means, control, state.stats, gradients.parts)
    return _Results({}, dict(enumerate(means)), state._replace(stats=stats), ok, moments_agree, {})


def _step_sparse_leaves(
    opts: ScapeOptions,
    emit: OutputSpec,
    gradients: Gradients,
    layouts: list[LeafLayout],
    state: OptState,
    checksum: Checksum,
    scale: Scalar,
    is_steady: bool,
) -> _Results:
    """Runs a step's exchanges, and writes what they leave into the state."""
    treedef, grads = gradients.treedef, opts.zero_nonfinite(gradients.float32)
    sparse = [i for i, lay in enumerate(layouts) if lay.sparse]
    dense = [i for i, lay in enumerate(layouts) if not lay.sparse]
    # The dense leaves and the scalars that decide about the step travel with the first exchange.
    squares, clip_factor, control = opts.local_norm(dataclasses.replace(gradients, float32=grads))
    scalars = jnp.stack([squares, clip_factor, *checksum.add_to(control)])
    local = Uncompressed([clip_factor * grads[i] for i in dense], scalars)
    step = _Step(opts, state, [layouts[i] for i in sparse], clip_factor, local, checksum, is_steady)

    # For each entry, `h` holds its moment if the last step sent it, and else this worker's residual.
    h, ages, masks = map(treedef.flatten_up_to, (state.h, state.age, state.mask))
    start = share_trace(functools.partial(buffers.start, opts), share_fusions=True)
    leaves = [start(w, h[i], grads[i], ages[i], masks[i]) for i, w in zip(sparse, step.windows, strict=True)]
    weights, copies = None, {}
    if opts.sharded:
        shards = treedef.flatten_up_to(state.master)
        rates = [jnp.asarray(emit.eta / (scale if x else 1.0), jnp.float32) for x in emit.scaled]
        weights = [
            masters.Weights(emit.theta[i].reshape(-1), mark_varying(shards[i], opts.axis_name)[0], rates[i])
            for i in sparse
        ]

    end = step.run_exchanges(leaves, weights)
    stats, ok, moments_agree = step.decide(end.averaged)
    ok = materialize_on_cpu(ok)  # or each leaf's kernels would decide again

    finish = share_trace(functools.partial(buffers.finish, opts), share_fusions=True)
    directions = {}
    for i, leaf in zip(sparse, end.leaves, strict=True):
        directions[i], h[i], ages[i], masks[i] = finish(layouts[i].shape, leaf, masks[i], clip_factor, ok)
    if end.weights is not None:
        for i, new in zip(sparse, end.weights, strict=True):
            copies[i], shards[i] = new.copy.reshape(layouts[i].shape), new.master[None]
        state = state._replace(master=treedef.unflatten(shards))
    state = state._replace(
        h=treedef.unflatten(h),
        mask=treedef.unflatten(masks),
        age=treedef.unflatten(ages),
        stats=stats,
        rotation=jnp.where(ok, (state.rotation + end.done) % step.num_workers, state.rotation),
    )
    return _Results(
        directions, dict(zip(dense, end.averaged.leaves, strict=True)), state, ok, moments_agree, copies
    )


def _adams(
    opts: ScapeOptions, count: jax.Array, ghat: jax.Array, m_prev: jax.Array, length: Scalar
) -> tuple[jax.Array, jax.Array]:
    """Returns (m_t, u_t) for the step after `count` others."""
    return opts.adams(ghat, m_prev, (count + 1).astype(jnp.float32), g_in_v=ghat / length)
