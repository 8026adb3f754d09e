"""Reads the items of a validated checkpoint, and decides what happens to the leaves that it cannot supply."""

from collections.abc import Callable, Mapping
from typing import Any

import jax

from _scape_common.typing import OptState, PyTree
from scape_gasloc._shell_commands import quoted
from scape_gasloc.checkpoint import _arrays
from scape_gasloc.checkpoint._leaves import by_path, like
from scape_gasloc.checkpoint._saved import Saved
from scape_gasloc.checkpoint._scattered import Scattered


class Reader:
    """Reads the checkpoint `saved`. `scattered` is None if every process sees all of it."""

    def __init__(self, saved: Saved, scattered: Scattered | None):
        self._saved, self._scattered = saved, scattered
        lost = scattered.lost("opt_state") if scattered else ()
        self._lost = [path for path, stored in saved.stored_paths["opt_state"].items() if stored in lost]

    def require_params(self, worker: int | None = None) -> None:
        """Raises ValueError unless the disks at hand have the parameters of `worker`, or of all workers."""
        saved, scattered = self._saved, self._scattered
        if scattered is None or not scattered.lost("params", worker):
            return
        advice = "Use the folder of the run's first host."
        if present := [x for x in range(saved.workers) if not scattered.lost("params", x)]:
            advice = (
                f"In rounds, each host saves only its own workers. Export or evaluate one by --worker {present[0]}, or copy "
                f"the folder to every host and start a new run from it: --checkpoint.parameters_from {quoted(saved.run)} "
                f"--checkpoint.parameters_worker {present[0]}."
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

    def loss_notes(self) -> list[str]:
        """Says if some of the optimizer's state is lost."""
        if not self._lost:
            return []
        return [
            "WARNING: another host's part of the checkpoint is missing, so the per-worker state, such as residuals, "
            "restarts. The parameters, the replicated state and the position in the data are kept."
        ]

    def read(self, item: str, tree: PyTree, given: Mapping[str, jax.Array]) -> Any:
        """Reads an item with the shapes and shardings of `tree`, except for the `given` leaves."""
        leaves = by_path(tree)
        stored = {path: self._saved.stored_paths[item][path] for path in leaves if path not in given}
        wanted = {name: leaves[path] for path, name in stored.items()}
        if self._scattered is None:
            found = _arrays.read(self._saved.folder / item, wanted)
        else:
            found = self._scattered.read(item, wanted)
        return like(tree, {path: found[name] for path, name in stored.items()} | dict(given))
