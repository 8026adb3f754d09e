"""Defines `compress`, an optax transformation that all-reduces gradients by low-rank projection and quantization.

`scape_jax.plain.compress_step` has the equations, and docs/algorithms.md the reasons for them.
"""

import functools
from typing import Any, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import optax

from _scape_common.mesh.axis import AxisName, on_gpu
from _scape_common.mesh.shared_map import is_shared
from _scape_common.typing import Grads, Params
from scape_jax._compress.layout import BITS, cost, leaf_stacks, sent_bytes
from scape_jax._compress.step import Buffers, exchange_leaves
from scape_jax._core.chain import Optimizer
from scape_jax._core.exchange import Control, Exchange, Implementation, Role, StepStats
from scape_jax._core.layout import BLOCK_SIZE, leaf_layouts
from scape_jax._core.method import Stage
from scape_jax._core.state_layout import convert_state, match_leaves
from scape_jax._core.step_args import StepArgs
from scape_jax._optax.auto_shard_map import auto_shard_map


class CompressState(NamedTuple):
    """Holds the state of `compress`, which does not depend on `bits`.

    Attributes:
      count: int32 (), exchanges so far.
      residual: float32 (W, *shape) for each parameter, the error feedback buffer. Its mean over the workers is the gradient
        that the optimizer has not received yet.
      memory: float32 (n,) for each matrix, else None. EMAs of the sketches that span its low-rank subspaces.
      usual_norm: float32 (), the decaying peak of `stats.grad_norm`, for detecting spikes.
      stats: `grad_norm` is the root mean square of the workers' local norms.
    """

    count: jax.Array  # type: ignore[assignment]
    residual: optax.Updates
    memory: Any
    usual_norm: jax.Array
    stats: StepStats

    per_worker = ("residual",)  # type: ignore[misc]
    role = Role.EXCHANGE  # type: ignore[misc]

    def _convert(self, like: Any) -> Any:
        # Version 0.2 had no memory for matrices with "norm" in their path.
        return match_leaves(self, like, ("memory",))


def compress(
    axis_name: AxisName = "data", bits: int = 2, *, implementation: Implementation = None
) -> Optimizer:
    """Averages the workers' gradients in a few bits per parameter. Chain it before your unchanged optimizer.

    It needs the per-worker gradients of `value_and_grad`. The result is an ordinary gradient, bitwise identical on all
    workers, so clipping, `optax.MultiSteps` and `optax.apply_if_finite` go after it. A low-rank projection of each matrix is
    quantized to four bits and the remainder to `bits`, with error feedback. Every row and column has its own scale, so weak
    ones are as precise as strong ones. Vectors and very small matrices are sent in float32, and a single worker gets its
    gradient back unchanged.

    A step has one all-to-all and one all-gather. The state has a little over 4 bytes per parameter. A row or column that has
    never had a gradient stays exactly 0. If entries of a matrix are not finite on any worker, all get NaN where their rows
    and columns cross. Such a step drops the residual, so that none survives when a dynamic loss scale falls.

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
      14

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
    exchange = Exchange(axis_name, clip_norm=None, skip_nonfinite=False)

    def init(params: Params) -> CompressState:
        leaf_layouts(params, density=1.0, block_size=BLOCK_SIZE)  # raises if a leaf is not floating-point
        memory = [x and jnp.zeros(x.count * x.memory_entries, jnp.float32) for x in leaf_stacks(params)]
        return CompressState(  # type: ignore[call-arg]
            count=jnp.zeros((), jnp.int32),
            residual=jax.tree.map(lambda p: jnp.zeros((1, *jnp.shape(p)), jnp.float32), params),
            memory=jax.tree.structure(params).unflatten(memory),
            usual_norm=jnp.zeros((), jnp.float32),
            stats=exchange.init_stats(),
        )

    def update(
        updates: Grads, state: Any, params: Params = None, **extra: Unpack[StepArgs]
    ) -> tuple[Any, CompressState]:
        state = convert_state(state, jax.eval_shape(init, updates))
        gradients, stacks = exchange.gradients(updates, state, init, extra), leaf_stacks(updates)
        if gradients.overlap.predicts:
            stats = state.stats._replace(loss=gradients.control.loss)
            return gradients.updates(gradients.float32, params), state._replace(stats=stats)
        # Leaves are in the order of the parameters, whatever boxes Flax has put around them.
        old = Buffers(
            {i: x[0] for i, x in enumerate(jax.tree.leaves(state.residual))},
            dict(zip((i for i, x in enumerate(stacks) if x), jax.tree.leaves(state.memory), strict=True)),
            state.usual_norm,
        )
        means, new, (squares, *control) = exchange_leaves(
            gradients, stacks, old, state.count, bits, _resolve_implementation(implementation), axis_name
        )
        residuals = [x[None] for x in jax.tree.leaves(new.residuals)]
        return gradients.updates(jax.tree.leaves(means), params), CompressState(  # type: ignore[call-arg]
            count=optax.safe_increment(state.count),
            residual=jax.tree.structure(state.residual).unflatten(residuals),
            memory=jax.tree.structure(state.memory).unflatten(jax.tree.leaves(new.memories)),
            usual_norm=new.peak_norm,
            stats=exchange.decide_step(squares, Control(*control), state.stats, None)[0],
        )

    tx = optax.GradientTransformationExtraArgs(init, update)
    return auto_shard_map(tx, axis_name, wire=functools.partial(sent_bytes, bits=bits))


def _resolve_implementation(implementation: Implementation) -> Implementation:
    if is_shared() and implementation == "triton":
        raise NotImplementedError(
            "compress has no kernels for workers that share a device. Use implementation=None."
        )
    return implementation or (None if on_gpu() and not is_shared() else "xla")


COMPRESS = Stage(compress, cost)
