"""Defines `compress`, an optax transformation that all-reduces gradients by low-rank projection and quantization.

`scape_jax.plain.compress_step` has the equations, and docs/algorithms.md the reasons for them.
"""

import functools
import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.mesh.shared_map import is_shared
from _scape_common.typing import Grads, Params
from pallas_kernels._dispatch import on_gpu
from scape_jax._compress import low_rank
from scape_jax._compress.all_reduce import quantized_all_reduce
from scape_jax._compress.layout import BITS, Stack, group_by_shape, leaf_stacks, sent_bytes
from scape_jax._core import collectives
from scape_jax._core.chain import Optimizer
from scape_jax._core.exchange import Implementation, StepStats
from scape_jax._core.varying import AxisName
from scape_jax._optax.make_method import make_method

SPIKE = 8.0  # a gradient norm above this multiple of its recent peak is a spike


class CompressState(NamedTuple):
    """Holds the state of `compress`, which does not depend on `bits`.

    Attributes:
      count: int32 (), exchanges of finite gradients so far.
      residual: float32 (W, *shape) for each parameter, the error feedback buffer. Its mean over the workers is the gradient
        that the optimizer has not received yet.
      memory: float32 (n,) for each matrix, else None. EMAs of the low-rank sketches and of each column's power.
      usual_norm: float32 (), the decaying peak of `stats.grad_norm`, for detecting spikes.
      stats: `grad_norm` is the root mean square of the workers' local norms.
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
    """Averages the workers' gradients in a few bits per parameter. Chain it before your unchanged optimizer.

    It needs the per-worker gradients of `value_and_grad`. The result is an ordinary gradient, bitwise identical on all
    workers, so clipping, `optax.MultiSteps` and `optax.apply_if_finite` go after it. A low-rank projection of each matrix is
    quantized to four bits and the remainder to `bits`, with error feedback. Vectors and very small matrices are sent in
    float32, and a single worker gets its gradient back unchanged.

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
      Error feedback at workers and owners is DoubleSqueeze's, arXiv 1905.05957. The subspaces are tracked as in PowerSGD,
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
        functools.partial(_compress_step, axis_name, bits, implementation),
        functools.partial(sent_bytes, bits=bits),
        axis_name=axis_name,
        init=_init_fields,
        skip_nonfinite=False,
        piggyback=True,
    )


def _init_fields(params: Params) -> dict[str, Any]:
    memory = [stack and low_rank.init_memory(stack) for stack in leaf_stacks(params)]
    return {"memory": jax.tree.structure(params).unflatten(memory), "usual_norm": jnp.zeros((), jnp.float32)}


def _compress_step(
    axis_name: AxisName,
    bits: int,
    implementation: Implementation,
    grads: Grads,
    fields: dict[str, Any],
    params: Params,
    count: jax.Array,
    control: jax.Array,
) -> tuple[Any, dict[str, Any], jax.Array]:
    # Leaves in the order of the parameters, whatever boxes Flax has put around them.
    leaves, treedef = jax.tree.flatten(grads)
    residuals, memories = (jax.tree.leaves(fields[name]) for name in ("residual", "memory"))
    corrected = [g + e for g, e in zip(leaves, residuals, strict=True)]
    if collectives.axis_size(axis_name) > 1:
        means, residuals, memories, control = _all_reduce_leaves(
            corrected,
            leaf_stacks(grads),
            memories,
            count,
            control,
            bits,
            _resolve_implementation(implementation),
            axis_name,
        )
    else:
        means, control = collectives.all_reduce_sum((corrected, control), axis_name)
        residuals = list(map(jnp.zeros_like, residuals))

    # A spike's quantization error would swamp the next gradients, long after clipping has handled the spike itself.
    norm, peak = jnp.sqrt(control[0]), fields["usual_norm"]
    limit = jnp.where(peak > 0, SPIKE * peak, norm)
    residuals = [jnp.where(norm > limit, 0.0, e) for e in residuals]
    peak = jnp.where(norm > 0, jnp.maximum(low_rank.DECAY * peak, jnp.minimum(norm, limit)), peak)
    new = {"residual": residuals, "memory": memories, "usual_norm": [peak]}
    trees = {k: jax.tree.structure(fields[k]).unflatten(x) for k, x in new.items()}
    return treedef.unflatten(means), trees, control


def _resolve_implementation(implementation: Implementation) -> Implementation:
    if is_shared() and implementation == "triton":
        raise NotImplementedError(
            "compress has no kernels for workers that share a device. Use implementation=None."
        )
    return implementation or (None if on_gpu() and not is_shared() else "xla")


def _all_reduce_leaves(
    corrected: list[jax.Array],
    stacks: list[Stack | None],
    memories: list[jax.Array],
    count: jax.Array,
    control: jax.Array,
    bits: int,
    implementation: Implementation,
    axis_name: AxisName,
) -> tuple[list[jax.Array], list[jax.Array], list[jax.Array], jax.Array]:
    """Compresses and averages all gradient leaves, and returns (means, residuals, memories, control scalars)."""
    groups, uncompressed = group_by_shape(stacks), [i for i, stack in enumerate(stacks) if not stack]
    compressed = {i: stack for i, stack in enumerate(stacks) if stack}
    leaf_memories = {i: x.reshape(compressed[i].count, -1) for i, x in zip(compressed, memories, strict=True)}
    memories = [jnp.concatenate([leaf_memories[i] for i in members]) for _, members in groups]
    subspaces, parts, flags = [], [], []
    for shape, same_shape in itertools.groupby(range(len(groups)), lambda n: groups[n][0]._replace(count=0)):
        subspaces += low_rank.compute_subspaces([memories[n] for n in same_shape], count, shape)
    decompose = functools.partial(low_rank.decompose, implementation=implementation)
    reconstruct = functools.partial(low_rank.reconstruct, bits=bits, implementation=implementation)
    for (stack, members), subspace in zip(groups, subspaces, strict=True):
        x = jnp.concatenate([to_tall_matrices(corrected[i], compressed[i]) for i in members])
        group_parts, group_flags = low_rank.map_matrices(decompose, stack, x, subspace)
        parts += group_parts
        flags += group_flags

    widths = [part.bits for stack, _ in groups for part in stack.parts(bits)]
    reduced = quantized_all_reduce(
        parts, widths, [corrected[i] for i in uncompressed], flags, control, axis_name
    )

    means, residuals = list(corrected), list(map(jnp.zeros_like, corrected))
    for i, mean in zip(uncompressed, reduced.exact, strict=True):
        means[i] = mean
    for n, (stack, members) in enumerate(groups):
        received = (
            reduced.means[3 * n : 3 * n + 3],
            reduced.errors[3 * n : 3 * n + 3],
            reduced.flags[2 * n : 2 * n + 2],
        )
        results = low_rank.map_matrices(reconstruct, stack, *received, memories[n], subspaces[n])
        pieces = (lax.split(x, [compressed[i].count for i in members]) for x in results)
        for i, mean, residual, memory in zip(members, *pieces, strict=True):
            means[i], residuals[i] = (
                from_tall_matrices(x, compressed[i], corrected[i].shape) for x in (mean, residual)
            )
            leaf_memories[i] = memory
    return means, residuals, [x.reshape(-1) for x in leaf_memories.values()], reduced.control


def to_tall_matrices(x: jax.Array, stack: Stack) -> jax.Array:
    """Reshapes a parameter to (K, long, short), transposing wide matrices."""
    if stack.is_wide:
        return x.reshape(stack.count, stack.short, stack.long).mT
    return x.reshape(stack.count, stack.long, stack.short)


def from_tall_matrices(x: jax.Array, stack: Stack, shape: tuple[int, ...]) -> jax.Array:
    """Restores a parameter's shape from a stack of tall matrices (K, long, short)."""
    return (x.mT if stack.is_wide else x).reshape(shape)
