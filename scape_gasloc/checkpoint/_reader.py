"""Reads the items of a validated checkpoint, and decides what happens to the leaves that it cannot supply."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.adapters.model_state import is_key
from _scape_common.memory.heap import trim_heap
from _scape_common.typing import OptState, Params, PyTree
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.checkpoint import _arrays
from scape_gasloc.checkpoint._arrays import Block
from scape_gasloc.checkpoint._leaves import by_path, parse_shape, unflatten_like
from scape_gasloc.checkpoint._saved import Saved
from scape_gasloc.checkpoint._scattered import Scattered, assemble, replace_lost_workers, workers_left


class Reader:
    """Reads the checkpoint `saved`. `scattered` is None if every process sees all of it.

    With `replaces`, a worker whose disk is lost gets the state of one that is left, in each leaf that is no shard.
    """

    def __init__(self, saved: Saved, scattered: Scattered | None, replaces: bool = False):
        self._saved, self._scattered = saved, scattered
        self._replaced: set[tuple[str, str]] = set()  # item and stored path
        self._lost: list[str] = []  # of the optimizer's leaves, which restart
        if scattered is None:
            return
        # A leaf is lost if one of its shards is on no disk. Lost parameters that cannot be replaced are an error later.
        for item in ("params", "opt_state"):
            lost = set(scattered.lost_paths(item))
            for path, stored in saved.stored_paths[item].items():
                if stored in lost and replaces and self._can_replace(item, path):
                    self._replaced.add((item, stored))
                elif stored in lost and item == "opt_state":
                    self._lost.append(path)

    def _can_replace(self, item: str, path: str) -> bool:
        if not self._saved.is_per_worker(item, path):
            return False
        shape, stored = parse_shape(self._saved.leaves[item][path]), self._saved.stored_paths[item][path]
        return bool(workers_left(shape, self._readers(item, stored, shape)))

    def require_params(self, worker: int | None = None) -> None:
        """Raises ValueError unless the disks at hand have the parameters of `worker`, or of all workers."""
        saved, scattered = self._saved, self._scattered
        lost = scattered.lost_paths("params", worker) if scattered else []
        if scattered is None or all(("params", path) in self._replaced for path in lost):
            return
        advice = "Use the folder of the run's first host."
        if present := [x for x in range(saved.workers) if not scattered.lost_paths("params", x)]:
            advice = (
                f"Until a run in rounds is finished, each host saves only its own workers. Export or evaluate one by "
                f"--worker {present[0]}, or copy the folder to every host and start a new run from it: "
                f"--checkpoint.parameters_from {quote_path(saved.run)} --checkpoint.parameters_worker {present[0]}."
            )
        raise ValueError(
            f"some parameters of {saved.folder} are on the disk of another host (nothing was loaded). {advice}"
        )

    def restarted_leaves(self, init: Callable[[], OptState] | None) -> dict[str, jax.Array]:
        """Returns the initial values of the optimizer's leaves that are lost or were never saved."""
        saved = self._saved
        paths = [*self._lost, *(saved.leaves["opt_state"].keys() - saved.stored_paths["opt_state"].keys())]
        if not paths:
            return {}
        if init is None:
            raise ValueError(
                f"{saved.folder} lacks {min(paths)} of the optimizer's state. Pass `init` to restart it."
            )
        return {path: x for path, x in by_path(init()).items() if path in paths}

    def carry_momentum(self, params: Params, opt_state: OptState) -> OptState:
        """Returns a new state of SCAPE in which every worker has the first moment of the saved AdamW or AdamS."""
        leaves, saved = by_path(opt_state), self._saved.leaves["opt_state"]
        for name, x in by_path(params).items():
            # The first moment is called mu in AdamW, m in AdamS, and h in SCAPE, where it has an axis of workers.
            old = next((path for path in saved if f"/{path}".endswith((f"/mu/{name}", f"/m/{name}"))), None)
            new = next(path for path in leaves if f"/{path}".endswith(f"/h/{name}"))
            if old and parse_shape(saved[old]) == x.shape == leaves[new].shape[1:]:
                moment = self.read("opt_state", {old: x}, {})[old]
                broadcast = jax.jit(jnp.broadcast_to, static_argnums=1, out_shardings=leaves[new].sharding)
                leaves[new] = broadcast(moment, leaves[new].shape)
        return unflatten_like(opt_state, leaves)

    def loss_notes(self) -> list[str]:
        """Says if some of the optimizer's state is lost."""
        if not self._lost and not self._replaced:
            return []
        how = "The per-worker state restarts"
        if self._replaced:
            how = "Its workers take the state of those that are left"
        return [
            f"WARNING: another host's part of the checkpoint is missing. {how}. The replicated state and the position in "
            "the data are kept."
        ]

    def read(
        self, item: str, tree: PyTree, given: Mapping[str, jax.Array], workers: range | None = None
    ) -> Any:
        """Reads the saved tree `item`, such as "params", with the shapes and shardings of the abstract
        `tree`.

        The leaves in `given`, by path, are taken from there and not read. With `workers`, the saved arrays
        have a leading axis of workers, and the result is the mean over that range of it.
        """
        arrays, default = dict(given), jax.sharding.make_single_device_sharding(jax.local_devices()[0])
        with _arrays.open_item(self._saved.folder / item) as open_array:
            for path, leaf in by_path(tree).items():
                if path in given:
                    continue
                name = self._saved.stored_paths[item][path]
                # A random key is stored as its raw data, which has further axes.
                raw = jax.eval_shape(jax.random.key_data, leaf) if is_key(leaf) else leaf
                saved_shape = parse_shape(self._saved.leaves[item][path])
                shape = saved_shape + raw.shape[leaf.ndim :]
                wanted = jax.ShapeDtypeStruct(raw.shape, raw.dtype, sharding=leaf.sharding or default)
                # `readers` has the ranks that can read each saved shard.
                stored, readers = open_array(name, shape, raw.dtype), self._readers(item, name, shape)
                if (item, name) in self._replaced:
                    stored, readers = replace_lost_workers(stored, saved_shape, readers)
                x = assemble(wanted, stored, readers, workers)
                arrays[path] = jax.random.wrap_key_data(x, dtype=leaf.dtype) if is_key(leaf) else x
                if workers:
                    trim_heap()  # each of TensorStore's threads would keep the chunks that it has freed
        return unflatten_like(tree, arrays)

    def _readers(self, item: str, path: str, shape: tuple[int, ...]) -> Mapping[Block, Sequence[int]]:
        if self._scattered:
            return self._scattered.readers(item, path)
        return {tuple((0, n) for n in shape): range(jax.process_count())}
