"""Places the initial parameters on a mesh, and checks that they are identical on all workers.

Each process may have made its own, from another seed, another file or another version of the model.
"""

import math
import zlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.model_state import is_key
from _scape_common.arrays.digest import digest
from _scape_common.arrays.trees import named_leaves
from _scape_common.mesh.replica import is_spec
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.typing import Params, PyTree, Specs

_REMEDY = "Initialise from one seed, or broadcast worker 0's parameters."


def place_host_array(x: Any, sharding: NamedSharding) -> jax.Array:
    """Creates a global array from a host array of which every process has a full copy.

    `jax.device_put` would compare it between processes, and raise an error that names no leaf.
    """
    host = np.asarray(x)
    return jax.make_array_from_callback(host.shape, sharding, lambda index: host[index])


def place_param(x: Any, sharding: NamedSharding) -> jax.Array:
    """Returns `x` as a strongly typed global array with the given sharding, without a copy if it already is one."""
    if isinstance(x, jax.core.Tracer):
        return jax.device_put(x, sharding)
    if isinstance(x, jax.Array) and not getattr(x, "weak_type", False) and _has_sharding(x, sharding):
        return x
    if is_key(x):
        data = place_param(jax.random.key_data(x), sharding)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    # A weak type at the start would compile a step twice, since what it returns is strong.
    dtype = jnp.result_type(x)
    is_global = isinstance(x, jax.Array) and not x.is_fully_addressable
    if sharding.is_fully_addressable or is_global:
        return jax.device_put(jnp.asarray(x, dtype), sharding)
    return place_host_array(np.asarray(x, dtype), sharding)


def copy_aliased_buffers(donated: PyTree, kept: PyTree) -> Any:
    """Makes a pytree safe to donate, by copying each array whose buffer occurs twice in it or also in `kept`.

    XLA refuses such a call on one device, and on several it crashes.
    """

    def buffer_pointers(x: jax.Array) -> set[int]:
        if not isinstance(x, jax.Array) or isinstance(x, jax.core.Tracer) or x.is_deleted() or not x.size:
            return set()
        if is_key(x):  # JAX does not expose a key's buffer without a copy
            return {id(x)}
        return {shard.data.unsafe_buffer_pointer() for shard in x.addressable_shards}

    seen = set().union(*map(buffer_pointers, jax.tree.leaves(kept)))

    def copy_if_aliased(x: Any) -> Any:
        pointers = buffer_pointers(x)
        if pointers & seen:
            return jax.device_put(x, x.sharding, may_alias=False)
        seen.update(pointers)
        return x

    return jax.tree.map(copy_if_aliased, donated)


def _has_sharding(x: jax.Array, sharding: NamedSharding) -> bool:
    """Returns whether a step that expects `sharding` can take `x` as it is."""
    # The mesh is part of an array's type. Without one, a step would compile again for the arrays that it returns.
    if not isinstance(x.sharding, NamedSharding):
        return False
    if not (x.sharding == sharding or x.sharding.is_equivalent_to(sharding, x.ndim)):
        return False
    # Only meshes without Explicit axes can be mixed in one program.
    meshes = {x.sharding.mesh, sharding.mesh}
    return len(meshes) == 1 or all(AxisType.Explicit not in mesh.axis_types for mesh in meshes)


def check_initial_params(
    params: Params,
    mesh: Mesh,
    workers: tuple[str, ...],
    specs: Specs = PartitionSpec(),
    parts: tuple[str, ...] = (),
    *,
    finite: bool = False,
) -> None:
    """Checks that all workers hold the same parameters, bit for bit.

    Communicates 4 bytes per leaf and device, 8 if `finite`.

    Args:
      params: global arrays that are sharded by `specs`, which is one PartitionSpec or a tree of them.
      mesh, workers: the mesh and its worker axes.
      parts: the axes over which `specs` shard the parameters. They must be replicated along all others.
      finite: check also that there is no NaN and no infinity.

    Raises:
      ValueError: names the first leaf that differs and the workers that differ from worker 0.
    """
    flat = named_leaves(params)
    if any(isinstance(x, jax.core.Tracer) for _, x in flat):  # as under eval_shape, which has no values
        return
    _check_same_trees(params, mesh, workers)
    if not flat or (mesh.size == 1 and not finite):
        return
    replicated = tuple(name for name in mesh.axis_names if name not in (*workers, *parts))
    # The digests have the axes (worker, replica inside it, shard, leaf). Only shards may differ.
    sizes = [math.prod(mesh.shape[name] for name in axes) for axes in (workers, replicated, parts)]
    shape = (*sizes, len(flat))

    def gather_digests(leaves: list[jax.Array]) -> dict[str, jax.Array]:
        per_leaf = {"digests": jnp.stack([digest(x) for x in leaves])}
        if finite:
            per_leaf["is_finite"] = jnp.stack([jnp.isfinite(x).all() for x in leaves])
        all_axes = (*workers, *replicated, *parts)
        return {key: lax.all_gather(x, all_axes).reshape(shape) for key, x in per_leaf.items()}

    names, leaves = zip(*flat, strict=True)
    in_specs = jax.tree.leaves(jax.tree.broadcast(specs, params, is_leaf=is_spec), is_leaf=is_spec)
    gather = shard_map_any_mesh(gather_digests, mesh, (in_specs,), PartitionSpec(), check_vma=False)
    gathered = jax.tree.map(np.asarray, jax.jit(gather)(list(leaves)))
    differs = (gathered["digests"] != gathered["digests"][:1, :1]).any(axis=(1, 2))  # (worker, leaf)
    if differs.any():
        leaf = int(np.argmax(differs.any(axis=0)))
        raise ValueError(
            f"all workers must start from the same parameters, but {names[leaf]!r} of worker(s) "
            f"{np.flatnonzero(differs[:, leaf]).tolist()} differs from worker 0's. {_REMEDY}"
        )
    if finite and not gathered["is_finite"].all():
        leaf = int(np.argmin(gathered["is_finite"].all(axis=(0, 1, 2))))
        raise ValueError(
            f"the initial parameter {names[leaf]!r} contains NaN or infinity. Check its initializer, or the checkpoint that "
            "it was loaded from."
        )


def _is_on_host(x: object) -> bool:
    return isinstance(x, np.ndarray) or (isinstance(x, jax.Array) and x.is_fully_addressable)


def check_same_batch(batch: PyTree, mesh: Mesh) -> None:
    """Checks that all processes have the same host arrays in a batch, since each takes only its workers' rows of them.

    Communicates 4 bytes a device between processes, and nothing for a batch of global arrays.
    """
    if not mesh.is_multi_process:
        return
    arrays = [x for x in jax.tree.leaves(batch) if _is_on_host(x) and x.ndim and not is_key(x)]
    if not arrays:
        return
    checksum = zlib.crc32(b"".join(np.asarray(x).tobytes() for x in arrays))
    checksums = _all_gather_host_vector(np.array([checksum], np.uint32), mesh, mesh.axis_names)
    if len(np.unique(checksums)) > 1:
        raise ValueError(
            "the hosts have passed different batches. An array in host memory counts as the global batch, of which each "
            "host takes only its workers' rows, so the others would never be trained on. If each has loaded its own rows, "
            "join them by jax.make_array_from_process_local_data(jax.NamedSharding(mesh, jax.P(axis_name)), rows)."
        )


def _check_same_trees(params: Params, mesh: Mesh, workers: tuple[str, ...]) -> None:
    """Checks that all processes have the same leaves, shapes and dtypes.

    Otherwise they would compile different programs and deadlock. Communicates 8 bytes a device between processes, and
    the names of all leaves if these differ.
    """
    if not mesh.is_multi_process:
        return
    lines = [f"{name}\t{x.dtype}{list(x.shape)}" for name, x in named_leaves(params)]
    text = "\n".join(lines).encode()
    checksums = _all_gather_host_vector(np.array([zlib.crc32(text), len(text)], np.uint32), mesh, workers)
    differs = (checksums != checksums[0]).any(axis=1)
    if not differs.any():
        return
    padded = np.zeros(checksums[:, 1].max(), np.uint8)
    padded[: len(text)] = np.frombuffer(text, np.uint8)
    other = int(np.argmax(differs))
    texts, lengths = _all_gather_host_vector(padded, mesh, workers), checksums[:, 1]

    def leaves_of(worker: int) -> dict[str, str]:
        return dict(line.split("\t") for line in _decode_lines(texts[worker], lengths[worker]))

    first, second = leaves_of(0), leaves_of(other)
    name = next(name for name in {**first, **second} if first.get(name) != second.get(name))
    raise ValueError(
        f"all workers must start from the same parameters, but {name!r} is {first.get(name, 'missing')} on worker 0 and "
        f"{second.get(name, 'missing')} on worker(s) {np.flatnonzero(differs).tolist()}. Build the same model in all "
        "processes."
    )


def _decode_lines(row: np.ndarray, size: int) -> list[str]:
    return row[:size].tobytes().decode().split("\n") if size else []


def _all_gather_host_vector(local: np.ndarray, mesh: Mesh, workers: tuple[str, ...]) -> np.ndarray:
    """Gathers a host vector (n,) from the process of each worker's first device, giving (W, n)."""
    sharding = NamedSharding(mesh, PartitionSpec(mesh.axis_names))
    stacked = jax.make_array_from_callback((mesh.size, local.size), sharding, lambda index: local[None])
    replicated = jax.jit(lambda x: x, out_shardings=NamedSharding(mesh, PartitionSpec()))(stacked)
    by_device = np.asarray(replicated).reshape(*mesh.devices.shape, local.size)
    worker_dims = [mesh.axis_names.index(name) for name in workers]
    by_worker = np.moveaxis(by_device, worker_dims, range(len(worker_dims)))
    return by_worker.reshape(math.prod(mesh.shape[name] for name in workers), -1, local.size)[:, 0]
