"""Makes a TrainStep from a loss function, an optimizer and a mesh."""

from collections.abc import Callable
from typing import Any, Literal

import optax
from jax.sharding import Mesh

from _scape_common.mesh.axis import AxisName
from _scape_common.mesh.shared_mesh import SharedMesh
from _scape_common.typing import Filter, Specs
from scape_jax._train_step.overlap_step import OverlappedStep
from scape_jax._train_step.train_step import TrainStep


def make_train_step(
    loss_fn: Callable[[Any, Any], Any],
    tx: optax.GradientTransformation,
    mesh: Mesh | SharedMesh | int,
    *,
    axis_name: AxisName = "data",
    accumulate: int = 1,
    telemetry: bool = False,
    offload: bool | Literal["auto"] = False,
    param_specs: Specs = None,
    wrt: Filter = None,
    has_aux: bool = False,
    replica_axis: AxisName = None,
    overlap: bool = False,
    local_statistics: bool = False,
) -> TrainStep:
    """Builds a jitted data-parallel training step for a transformation that exchanges gradients itself.

    Args:
      loss_fn: (model, batch) -> the scalar loss of the global batch, which is split as `value_and_grad` does. The model is a
        flax.nnx.Module or any tree of parameters. Of a module it may change the state, as dropout and batch statistics do;
        see `has_aux` for a tree. An attribute `batch_weight`, a function batch -> float32 () or None, declares the loss a
        weighted mean of its rows, and gives the sum of those weights. Such a loss is traced once, and is never refused.
      tx: an optimizer of scape_jax, such as scape, adamw or onebit, or an optax chain that holds one, built with the
        same axis_name.
      mesh: any mesh that has the axis, also with JAX's default axis types; parameters are replicated on it. Or a number of
        workers, which share the devices if these are fewer, or a `shared_mesh`. State and results are the same, to rounding.
      axis_name: the workers' axis (or axes).
      accumulate: micro-batches per step and worker; their gradients are averaged before the exchange and clipped once.
      telemetry: add statistics of masks and residuals to each step's metrics, which sends a few more scalars.
      offload: keep the per-worker buffers (residual, moment and any shard of the master weights) in pinned host memory while
        the gradients are computed. "auto" does so if the devices have such memory, and otherwise logs a warning.
      param_specs: PartitionSpecs of the parameters over the other axes of the mesh, if a worker spans several devices: a
        tree like the parameters, or one for all. XLA partitions the model by them and by the batch's sharding, and the
        optimizer runs on each device's shard. None replicates the parameters. On CPUs a sharded worker disables JAX's
        persistent compilation cache: see `make_replica`.
      wrt: what is trained; the rest of the model is neither sent nor stored for the optimizer. For a module a filter of
        flax.nnx, as `nnx.Optimizer` takes it; None: nnx.Param. For a dict the name of one entry, such as "params" among the
        variables of flax.linen; None: the whole tree.
      has_aux: loss_fn returns (loss, a dict). Scalars in it become metrics. With `wrt`, what has
        the name of another entry of the model is its new value.
      replica_axis: the mesh axis of the devices inside a node. They share the worker's batch, all-reduce their gradients
        densely once a step, and each send one shard of the worker's messages. The state does not depend on their number.
      overlap: exchange each step's gradients during the next step, which meanwhile computes at the parameters that the
        worker's own gradient predicts. It needs `compress` or a dense all-reduce. The returned parameters, and the metrics
        of the optimizer, are then one update behind: call `step.flush` at the end. In mixed precision, save memory by giving
        loss_fn an attribute `compute_dtype`, which maps a path such as "mlp/kernel" to its prediction's dtype, or to None.
      local_statistics: as for `value_and_grad`.

    With SCAPE's default rule each worker looks ahead, as `value_and_grad` describes. The step returns the true parameters.

    Each row draws its own random numbers from the model's keys, so a run that resumes from a checkpoint draws the same ones.
    A masked mean needs no `batch_weight`. With one, a batch without targets has the loss 0, and momentum and decay still
    act. Transformations before the exchange must be elementwise and linear, and all get the mean loss as `value`.

    Returns:
      A TrainStep: `opt_state = step.init(model)`, then `model, opt_state, metrics = step(model, opt_state, batch)`.

    Raises:
      ValueError: the axis is not in the mesh, accumulate is below 1, or there is no host memory for offload=True.

    Example:
      >>> import jax, jax.numpy as jnp, scape_jax
      >>> mesh = jax.make_mesh((1,), ("data",))
      >>> loss_fn = lambda params, batch: jnp.mean((batch @ params["w"]) ** 2)
      >>> step = scape_jax.make_train_step(loss_fn, scape_jax.scape(1e-3, density=0.1, axis_name="data"), mesh)
      >>> params = {"w": jnp.ones((64, 128))}
      >>> opt_state = step.init(params)
      >>> params, opt_state, metrics = step(params, opt_state, jnp.ones((8, 64)))

      A dict with random numbers and an auxiliary value:

      >>> def noisy_loss(model, batch):
      ...     noise = jax.random.normal(model["key"], batch.shape)
      ...     return jnp.mean(((batch + noise) @ model["params"]["w"]) ** 2), {"noise": jnp.mean(noise)}
      >>> tx = scape_jax.scape(1e-3, density=0.1, axis_name="data")
      >>> step = scape_jax.make_train_step(noisy_loss, tx, mesh, wrt="params", has_aux=True)
      >>> model = {"params": {"w": jnp.ones((64, 128))}, "key": jax.random.key(0)}
      >>> model, opt_state, metrics = step(model, step.init(model), jnp.ones((8, 64)))
      >>> "noise" in metrics
      True
    """
    if overlap and offload:
        raise ValueError(
            "overlap=True uses the buffers that offload keeps on the host during a step. Leave one out."
        )
    return (OverlappedStep if overlap else TrainStep)(
        loss_fn,
        tx,
        mesh,
        axis_name,
        accumulate,
        telemetry,
        offload,
        param_specs,
        wrt,
        has_aux,
        replica_axis,
        local_statistics,
    )
