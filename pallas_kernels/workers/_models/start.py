"""Checks that all workers start from the same parameters, before anything else is compiled; both libraries need it.

Each process may have made its own, from another seed, another file or another version of the model.
"""

import zlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from pallas_kernels.workers._arrays.digest import digest
from pallas_kernels.workers._arrays.trees import named_leaves
from pallas_kernels.workers._mesh.mapped import mapped
from pallas_kernels.workers._mesh.replica import is_spec
from pallas_kernels.workers._models.state import is_key

_REMEDY = "Initialise from one seed, or broadcast worker 0's parameters."


def place(x: Any, sharding: NamedSharding) -> jax.Array:
    """A global array from a host array that every process has whole.

    `jax.device_put` would compare it between processes, and raise an error that names no leaf.
    """
    host = np.asarray(x)
    return jax.make_array_from_callback(host.shape, sharding, lambda index: host[index])


def placed(x: Any, sharding: NamedSharding) -> jax.Array:
    """A parameter as a global array of a strong type, from what each process has of it; unchanged if it is one already."""
    if isinstance(x, jax.Array) and not getattr(x, "weak_type", False) and _lies_by(x, sharding):
        return x
    if is_key(x):
        numbers = placed(jax.random.key_data(x), sharding)
        return jax.random.wrap_key_data(numbers, impl=jax.random.key_impl(x))
    if not sharding.is_fully_addressable and not (isinstance(x, jax.Array) and not x.is_fully_addressable):
        return place(np.asarray(x, jnp.result_type(x)), sharding)
    # A weak type at the start would compile a step twice, since what it returns is strong.
    return jax.device_put(jnp.asarray(x, jnp.result_type(x)), sharding)


def unshared(donated: Any, kept: Any) -> Any:
    """The tree that is to be donated, with a copy of each array whose memory stands in it twice, or also in `kept`.

    XLA refuses such a call on one device, and on several it crashes.
    """

    def memory(x: Any) -> set[int]:
        if not isinstance(x, jax.Array) or isinstance(x, jax.core.Tracer) or x.is_deleted() or not x.size:
            return set()
        if is_key(x):  # whose numbers JAX does not show without a copy
            return {id(x)}
        return {shard.data.unsafe_buffer_pointer() for shard in x.addressable_shards}

    taken = set().union(*map(memory, jax.tree.leaves(kept)))

    def own(x: Any) -> Any:
        its = memory(x)
        if its & taken:
            return jax.device_put(x, x.sharding, may_alias=False)
        taken.update(its)
        return x

    return jax.tree.map(own, donated)


def _lies_by(x: jax.Array, sharding: NamedSharding) -> bool:
    # The mesh is part of an array's type: a step on one device would compile again for the arrays that it returns.
    if not isinstance(x.sharding, NamedSharding):
        return False
    if not (x.sharding == sharding or x.sharding.is_equivalent_to(sharding, x.ndim)):
        return False
    # Arrays of one program must be on one mesh, if its axes are explicit or those of another.
    meshes = {x.sharding.mesh, sharding.mesh}
    return len(meshes) == 1 or all(AxisType.Explicit not in mesh.axis_types for mesh in meshes)


def check_start(
    params: Any,
    mesh: Mesh,
    workers: tuple[str, ...],
    specs: Any = PartitionSpec(),
    parts: tuple[str, ...] = (),
    *,
    finite: bool = False,
) -> None:
    """Checks that all workers hold the same parameters, bit for bit.

    Communicates 4 bytes per leaf and device, 8 if `finite`.

    Args:
      params: global arrays that lie on the mesh by `specs`, one for all or a tree like them.
      mesh, workers: the axes of the mesh along which the workers lie.
      parts: axes over which `specs` divide the parameters; along any other axis devices must hold the same.
      finite: check also that there is no NaN and no infinity.

    Raises:
      ValueError: names the first leaf that differs and the workers that differ from worker 0.
    """
    _check_same_trees(params, mesh, workers)
    flat = named_leaves(params)
    if not flat or (mesh.size == 1 and not finite):
        return
    others = tuple(name for name in mesh.axis_names if name not in (*workers, *parts))
    size = lambda axes: int(np.prod([mesh.shape[name] for name in axes], dtype=int))  # noqa: E731
    shape = (size(workers), size(others), size(parts), len(flat))

    def examine(leaves: list[jax.Array]) -> list[jax.Array]:
        found = [jnp.stack([digest(x) for x in leaves])]
        if finite:
            found.append(jnp.stack([jnp.isfinite(x).all() for x in leaves]))
        return [lax.all_gather(x, (*workers, *others, *parts)).reshape(shape) for x in found]

    in_specs = jax.tree.leaves(jax.tree.broadcast(specs, params, is_leaf=is_spec), is_leaf=is_spec)
    fn = mapped(examine, mesh, (in_specs,), PartitionSpec(), check_vma=False)
    digests, *sound = map(np.asarray, jax.jit(fn)([x for _, x in flat]))
    differs = (digests != digests[:1, :1]).any(axis=(1, 2))
    if differs.any():
        leaf = int(np.argmax(differs.any(axis=0)))
        raise ValueError(
            f"all workers must start from the same parameters, but {flat[leaf][0]!r} of worker(s) "
            f"{np.flatnonzero(differs[:, leaf]).tolist()} differs from worker 0's. {_REMEDY}"
        )
    if sound and not sound[0].all():
        name = flat[int(np.argmin(sound[0].all(axis=(0, 1, 2))))][0]
        raise ValueError(
            f"parameters must be finite at the start, got NaN or infinity in {name!r}. Check its initialisation, or the "
            "checkpoint that it is from."
        )


def _check_same_trees(params: Any, mesh: Mesh, workers: tuple[str, ...]) -> None:
    """Checks that all processes have the same leaves, shapes and dtypes.

    Else they would compile different programs, and deadlock in them. Communicates 8 bytes a device between processes, and
    the names of all leaves if these differ.
    """
    if not mesh.is_multi_process:
        return
    lines = [f"{name}\t{x.dtype}{list(x.shape)}" for name, x in named_leaves(params)]
    text = "\n".join(lines).encode()
    marks = _gathered(np.array([zlib.crc32(text), len(text)], np.uint32), mesh, workers)
    differs = (marks != marks[0]).any(axis=1)
    if not differs.any():
        return
    padded = np.zeros(marks[:, 1].max(), np.uint8)
    padded[: len(text)] = np.frombuffer(text, np.uint8)
    other = int(np.argmax(differs))
    texts = _gathered(padded, mesh, workers)[[0, other]]
    first, second = (
        dict(line.split("\t") for line in _lines(row, size))
        for row, size in zip(texts, marks[[0, other], 1], strict=True)
    )
    name = next(name for name in {**first, **second} if first.get(name) != second.get(name))
    raise ValueError(
        f"all workers must start from the same parameters, but {name!r} is {first.get(name, 'missing')} on worker 0 and "
        f"{second.get(name, 'missing')} on worker(s) {np.flatnonzero(differs).tolist()}. Build the same model in all "
        "processes."
    )


def _lines(row: np.ndarray, size: int) -> list[str]:
    return row[:size].tobytes().decode().split("\n") if size else []


def _gathered(mine: np.ndarray, mesh: Mesh, workers: tuple[str, ...]) -> np.ndarray:
    """The numbers (n,) of all workers, (W, n), from their first devices; mine: those of this process."""
    spread = NamedSharding(mesh, PartitionSpec(mesh.axis_names))
    whole = jax.make_array_from_callback((mesh.size, mine.size), spread, lambda index: mine[None])
    found = np.asarray(jax.jit(lambda x: x, out_shardings=NamedSharding(mesh, PartitionSpec()))(whole))
    found = found.reshape(*mesh.devices.shape, mine.size)
    at = [mesh.axis_names.index(name) for name in workers]
    found = np.moveaxis(found, at, range(len(at)))
    return found.reshape(int(np.prod([mesh.shape[name] for name in workers])), -1, mine.size)[:, 0]
