"""`compress`: the workers' mean gradient in few bits, for whatever optimizer stands behind it.

`scape_jax.plain.compress_step` has the equations, and docs/algorithms.md the reasons for them.
"""

import functools
import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from pallas_kernels._dispatch import on_gpu
from pallas_kernels.workers._mesh.shared_map import is_shared
from scape_jax._compress import directions
from scape_jax._compress.exchange import rounded_mean
from scape_jax._compress.layout import BITS, Stack, groups_of, sent_bytes, stacks_of
from scape_jax._core import collectives
from scape_jax._core.chain import Optimizer
from scape_jax._core.exchange import Implementation, StepStats
from scape_jax._core.worker_types import AxisName
from scape_jax._entry.make_method import make_method

SPIKE = 8.0  # times the usual norm


class CompressState(NamedTuple):
    """State of `compress`. It does not depend on `bits`.

    Attributes:
      count: int32 (), exchanges of finite gradients so far.
      residual: float32 (W, *shape) for each parameter. Its mean over the workers is what the optimizer has yet to get.
      memory: float32 (n,) for each matrix, else None. The strong directions, and the size of each column.
      usual_norm: float32 (), the recent peak of `stats.grad_norm`, which tells a spike.
      stats: `grad_norm` is the root mean square of the workers' own norms.
    """

    count: jax.Array  # type: ignore[assignment]
    residual: optax.Updates
    memory: Any
    usual_norm: jax.Array
    stats: StepStats

    per_worker = ("residual",)  # type: ignore[misc]
    hands_on = True  # type: ignore[misc]


def compress(
    axis_name: AxisName = "data", bits: int = 2, *, implementation: Implementation = None
) -> Optimizer:
    """Averages the workers' gradients in few bits. Put it in front of your optimizer, and change nothing else.

    The result is an ordinary gradient, the same on all workers bit for bit, so clipping, `optax.MultiSteps` and
    `optax.apply_if_finite` go behind it. A few strong directions of each matrix travel in four bits, and the rest in `bits`.
    What rounding loses is sent in later steps. Vectors and very small matrices travel in float32, and a single worker gets
    its gradient back as it is.

    A step has one all-to-all and one all-gather. The state has a little over 4 bytes per parameter. A row or column that has
    never had a gradient stays exactly 0. If a gradient is not finite on any worker, all get NaN and keep their state.

    Args:
      axis_name: mesh axis (or axes) of the workers.
      bits: 1, 2 or 4. For large matrices, 2 sends 1/14 of the bytes of float32, and 1 sends 1/27.
      implementation: None takes kernels on GPUs if jax-triton is installed, "triton" demands them, and "xla" is plain JAX.
        All workers need the same.

    Raises:
      ValueError: bits or implementation has another value.
      TypeError: a parameter is not a real floating-point array; names its path.

    Example:
      >>> import jax, jax.numpy as jnp, optax, scape_jax
      >>> tx = optax.chain(scape_jax.compress("data"), optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
      >>> params = {"w": jax.ShapeDtypeStruct((4096, 1024), jnp.float32)}
      >>> round(scape_jax.wire_bytes(params, num_workers=8, method="compress").ratio)
      15

    References:
      Error feedback at workers and owners is DoubleSqueeze's, arXiv 1905.05957. The directions are tracked as in PowerSGD,
      arXiv 1905.13727.
    """
    if isinstance(bits, bool) or not isinstance(bits, int) or bits not in BITS:
        raise ValueError(
            f"bits must be 1, 2 or 4, got {bits!r}. Use 2 for the loss of dense training, or 1 for about half the bytes."
        )
    if implementation not in (None, "xla", "triton"):
        raise ValueError(
            f"implementation must be None, 'xla' or 'triton' for compress, got {implementation!r}."
        )
    return make_method(
        CompressState,
        functools.partial(_step, axis_name, bits, implementation),
        functools.partial(sent_bytes, bits=bits),
        axis_name=axis_name,
        init=_first_fields,
        skip_nonfinite=False,
        piggyback=True,
    )


def _first_fields(params: Any) -> dict[str, Any]:
    memory = [stack and directions.first_memory(stack) for stack in stacks_of(params)]
    return {"memory": jax.tree.structure(params).unflatten(memory), "usual_norm": jnp.zeros((), jnp.float32)}


def _step(
    axis_name: AxisName,
    bits: int,
    implementation: Implementation,
    grads: Any,
    fields: dict[str, Any],
    params: Any,
    count: jax.Array,
    note: jax.Array,
) -> tuple[Any, dict[str, Any], jax.Array]:
    # Leaves in the order of the parameters, whatever boxes Flax has put around them.
    leaves, treedef = jax.tree.flatten(grads)
    residuals, memories = (jax.tree.leaves(fields[name]) for name in ("residual", "memory"))
    unsent = [g + e for g, e in zip(leaves, residuals, strict=True)]
    if collectives.axis_size(axis_name) > 1:
        means, residuals, memories, note = _exchanged(
            unsent, stacks_of(grads), memories, count, note, bits, _chosen(implementation), axis_name
        )
    else:
        means, note = collectives.all_sum((unsent, note), axis_name)
        residuals = list(map(jnp.zeros_like, residuals))

    # What rounding leaves of a spike would drown the next gradients, long after clipping has dealt with the spike itself.
    norm, usual = jnp.sqrt(note[0]), fields["usual_norm"]
    limit = jnp.where(usual > 0, SPIKE * usual, norm)
    residuals = [jnp.where(norm > limit, 0.0, e) for e in residuals]
    usual = jnp.where(norm > 0, jnp.maximum(directions.DECAY * usual, jnp.minimum(norm, limit)), usual)
    new = {"residual": residuals, "memory": memories, "usual_norm": [usual]}
    trees = {k: jax.tree.structure(fields[k]).unflatten(x) for k, x in new.items()}
    return treedef.unflatten(means), trees, note


def _chosen(implementation: Implementation) -> Implementation:
    if is_shared() and implementation == "triton":
        raise NotImplementedError(
            "compress has no kernels for workers that share a device. Use implementation=None."
        )
    return implementation or (None if on_gpu() and not is_shared() else "xla")


def _exchanged(
    unsent: list[jax.Array],
    stacks: list[Stack | None],
    memories: list[jax.Array],
    count: jax.Array,
    note: jax.Array,
    bits: int,
    implementation: Implementation,
    axis_name: AxisName,
) -> tuple[list[jax.Array], list[jax.Array], list[jax.Array], jax.Array]:
    """(means, residuals, memories, note) after the exchange."""
    groups, whole = groups_of(stacks), [i for i, stack in enumerate(stacks) if not stack]
    coded = {i: stack for i, stack in enumerate(stacks) if stack}
    memory_of = {i: x.reshape(coded[i].count, -1) for i, x in zip(coded, memories, strict=True)}
    memories = [jnp.concatenate([memory_of[i] for i in members]) for _, members in groups]
    frames, parts, flags = [], [], []
    for shape, alike in itertools.groupby(range(len(groups)), lambda n: groups[n][0]._replace(count=0)):
        frames += directions.frames_of([memories[n] for n in alike], count, shape)
    apart = functools.partial(directions.apart, implementation=implementation)
    together = functools.partial(directions.together, bits=bits, implementation=implementation)
    for (stack, members), frame in zip(groups, frames, strict=True):
        x = jnp.concatenate([upright(unsent[i], coded[i]) for i in members])
        own_parts, own_flags = directions.by_matrix(apart, stack, x, frame)
        parts += own_parts
        flags += own_flags

    widths = [part.bits for stack, _ in groups for part in stack.parts(bits)]
    found = rounded_mean(parts, widths, [unsent[i] for i in whole], flags, note, axis_name)

    means, residuals = list(unsent), list(map(jnp.zeros_like, unsent))
    for i, mean in zip(whole, found.exact, strict=True):
        means[i] = mean
    for n, (stack, members) in enumerate(groups):
        own = found.means[3 * n : 3 * n + 3], found.lost[3 * n : 3 * n + 3], found.flags[2 * n : 2 * n + 2]
        results = directions.by_matrix(together, stack, *own, memories[n], frames[n])
        pieces = (lax.split(x, [coded[i].count for i in members]) for x in results)
        for i, mean, residual, memory in zip(members, *pieces, strict=True):
            means[i], residuals[i] = (stored(x, coded[i], unsent[i].shape) for x in (mean, residual))
            memory_of[i] = memory
    return means, residuals, [x.reshape(-1) for x in memory_of.values()], found.note


def upright(x: jax.Array, stack: Stack) -> jax.Array:
    """(K, long, short)."""
    if stack.is_wide:
        return x.reshape(stack.count, stack.short, stack.long).mT
    return x.reshape(stack.count, stack.long, stack.short)


def stored(x: jax.Array, stack: Stack, shape: tuple[int, ...]) -> jax.Array:
    """Undoes `upright`."""
    return (x.mT if stack.is_wide else x).reshape(shape)
