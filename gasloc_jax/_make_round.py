"""Defines `make_round`, which validates its settings and builds a `Round`."""

from collections.abc import Callable
from typing import Literal, overload

import jax
import optax
from jax.sharding import Mesh

from _scape_common._compat import warn
from _scape_common.checks import check_integer, check_one_of
from _scape_common.memory.host_memory import has_host_memory
from _scape_common.mesh.nodes import FLAT_MESH, count_nodes
from _scape_common.mesh.replica import Replica
from _scape_common.mesh.shared_mesh import SharedMesh, check_unshared, device_mesh, resolve_mesh
from gasloc_jax._checks import check_transformation
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.fragments import Fragments, layers_are_stacked
from gasloc_jax._round.local_step import LocalStep, bind_island_axes
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import WorkerRound
from gasloc_jax.swarm._round import SwarmRound
from gasloc_jax.swarm._swarm import Swarm


@overload
def make_round(
    local_step: LocalStep,
    outer: optax.GradientTransformation,
    mesh: Swarm,
    axis_name: str = ...,
    *,
    fragments: int = ...,
    stacked: Callable[[str], bool] = ...,
    delay: int = ...,
    drift_weight: Literal["uniform", "steps"] = ...,
    reference_steps: int | None = ...,
    replica: Replica | None = ...,
    offload: bool | Literal["auto"] = ...,
) -> SwarmRound: ...


@overload
def make_round(
    local_step: LocalStep,
    outer: optax.GradientTransformation,
    mesh: Mesh | SharedMesh | int,
    axis_name: str = ...,
    *,
    fragments: int = ...,
    stacked: Callable[[str], bool] = ...,
    delay: int = ...,
    drift_weight: Literal["uniform", "steps"] = ...,
    reference_steps: int | None = ...,
    replica: Replica | None = ...,
    offload: bool | Literal["auto"] = ...,
) -> Round: ...


def make_round(
    local_step: LocalStep,
    outer: optax.GradientTransformation,
    mesh: Mesh | SharedMesh | int | Swarm,
    axis_name: str = "worker",
    *,
    fragments: int = 1,
    stacked: Callable[[str], bool] = layers_are_stacked,
    delay: int = 0,
    drift_weight: Literal["uniform", "steps"] = "uniform",
    reference_steps: int | None = None,
    replica: Replica | None = None,
    offload: bool | Literal["auto"] = False,
) -> Round:
    """Builds rounds of H_i local steps on each worker and one exchange, which are compiled once for the whole run.

    Communicated per worker and round: `Round.wire_bytes`. During the local steps only the devices of an island communicate,
    as their inner optimizer does.

    Args:
      local_step: from `make_local_step`, or your own `LocalStep`.
      outer: gasloc, nesterov_gossip or a baseline, built with the same axis_name; optax may wrap it.
      mesh: has the axis; its other axes are the devices of one worker (an island), on which `local_step` may communicate.
        `make_mesh` makes one. Or a number of workers, which share the devices if these are fewer, or a `shared_mesh`,
        which may have islands. State and results are the same, to rounding. Or a `Swarm`, for rounds with other runs.
      axis_name: the workers' axis.
      fragments: F; each round exchanges one F-th of the model, and so sends an F-th of the bytes. Every leaf is split
        along its first axis, so stacked layers stay whole. Cyclic graphs change every F rounds, so that every fragment is
        exchanged over all of them.
      stacked: path -> whether fragments take the leaf's rows in turn, as suits stacked layers, and not in blocks.
        Default: below a part "layers" of the path.
      delay: D; the exchange of what the last round left is applied after D local steps of the next one, so that it can run
        beside them. 0 applies it at once. XLA on GPU overlaps the two only where the topology has a single graph (`ring`,
        `complete`, `mixing_matrix`): the choice among several is a conditional, beside which it runs nothing.
      drift_weight: "steps" multiplies a worker's pseudo-gradient by H_i / reference_steps; "uniform" leaves it.
      reference_steps: see drift_weight.
      replica: from `scape_jax.make_replica`, if the parameters are sharded over some of the mesh's axes. XLA then partitions
        the model too, the inner optimizer has to run on the shards (`scape_jax.on_parts`), and each device exchanges its
        shard.
      offload: keep the outer optimizer's state in pinned host memory during the local steps, and the anchor where the whole
        model is exchanged. "auto" does so if the devices have such memory, and otherwise logs a warning.

    Returns:
      A Round: `state = round.init(params)`, then `state, metrics = round(state, batches, local_steps)`. With a swarm a
      SwarmRound.

    Raises:
      ValueError: a setting is outside its range or does not fit the mesh.
      TypeError: `outer` is not an optax transformation.

    Example:
      >>> import jax, jax.numpy as jnp, optax, gasloc_jax
      >>> mesh = gasloc_jax.make_mesh(1, devices=jax.devices()[:1])
      >>> loss_fn = lambda params, batch: jnp.mean((batch @ params["w"]) ** 2)
      >>> step = gasloc_jax.make_local_step(loss_fn, optax.adamw(1e-3))
      >>> round = gasloc_jax.make_round(step, gasloc_jax.gasloc(axis_name="worker"), mesh)
      >>> state = round.init({"w": jnp.ones((4, 2))})
      >>> state, metrics = round(state, jnp.ones((1, 10, 8, 4)), 10)  # 1 worker, 10 steps on batches of 8
      >>> model = round.mean_params(state)
    """
    swarm = mesh if isinstance(mesh, Swarm) else None
    mesh = resolve_mesh(mesh.workers if isinstance(mesh, Swarm) else mesh, axis_name)
    if axis_name not in mesh.axis_names:
        raise ValueError(
            f"axis_name must name the workers' axis of the mesh, got {axis_name!r}; the mesh has "
            f"{tuple(mesh.axis_names)}. Use one of these; one worker is an axis of size 1."
        )
    check_unshared(mesh, "replica", replica is not None)
    check_transformation("outer", outer, f"gasloc_jax.gasloc(axis_name={axis_name!r})")
    shard_axes = () if replica is None else replica.axes
    inner_axes = tuple(name for name in mesh.axis_names if name not in (axis_name, *shard_axes))
    if isinstance(outer, OuterOptimizer):
        _check_axes(outer, mesh, axis_name, inner_axes)
    check_integer("fragments", fragments, 1, "1 exchanges the whole model in every round.")
    check_integer("delay", delay, 0, "0 applies an exchange at once.")
    offload = has_host_memory(mesh, offload)
    if delay and (replica is not None or offload):
        raise ValueError(f"delay={delay} does not work with offload or with sharded parameters. Use delay=0.")
    check_one_of("drift_weight", drift_weight, ("uniform", "steps"))
    if drift_weight == "steps":
        check_integer("reference_steps", reference_steps, 1, "Give the number of steps that counts as 1.")
        if fragments > 1 or delay:
            raise ValueError(
                "drift_weight='steps' does not work with fragments or a delay, whose pseudo-gradients span several "
                "rounds. Use 'uniform', or fragments=1 and delay=0."
            )
    # jit traces the step once for all its uses. Inlined, it leaves the program as it is without jit.
    local_step = local_step._replace(step=jax.jit(bind_island_axes(local_step.step, inner_axes), inline=True))
    worker = WorkerRound(
        local_step,
        optax.with_extra_args_support(outer),
        Fragments(fragments, stacked),
        delay,
        drift_weight,
        reference_steps,
        inner_axes,
        offload,
    )
    if swarm is not None:
        return SwarmRound(worker, mesh, axis_name, replica, swarm)
    return Round(worker, mesh, axis_name, replica)


def _check_axes(
    outer: OuterOptimizer, mesh: Mesh | SharedMesh, axis_name: str, inner_axes: tuple[str, ...]
) -> None:
    """Raises ValueError unless the outer optimizer is built for this mesh, and warns if it would waste a link."""
    for name, given, allowed in (
        ("axis_name", outer.axis_name, (axis_name,)),
        ("island_axis", outer.island_axis, (None, *inner_axes)),
    ):
        if given not in allowed and mesh.size > 1:
            raise ValueError(
                f"{name} of the outer optimizer must be {' or '.join(map(repr, allowed))} on this mesh, got {given!r}. "
                "Build both for the same axes."
            )
    outer.pool(int(mesh.shape[axis_name]))  # raises for a mixing matrix of another size
    island = [a for a in inner_axes if mesh.shape[a] > 1]
    if island and outer.island_axis is None and count_nodes(device_mesh(mesh), (axis_name,)) > 1:
        warn(
            f"{FLAT_MESH}: all devices of an island send the same messages. Give the outer optimizer "
            f"island_axis={island[0]!r}."
        )
