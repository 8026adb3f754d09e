"""The training loop of all benches that compare losses: groups of batches, by steps or by rounds, with snapshots."""

import pathlib
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from scape_gasloc._files import replace_atomically
from scape_gasloc.data import eval_batches, make_loader
from scape_gasloc.data._mixture import Mixture
from scape_gasloc.data.token_file import TokenFile

# (state, tokens of several steps: (steps, batch, length + 1)) -> (state, their losses)
Advance = Callable[[Any, np.ndarray], tuple[Any, Any]]

PAUSE_SECS = 120.0  # between two lines of progress, and two snapshots
SNAPSHOT_SHARE = 0.05  # of a run's time at most; a large model has its snapshots less often


def in_steps(step: Any) -> Advance:
    """For a scape_jax.TrainStep. The state is (parameters, optimizer state)."""

    def advance(state: Any, group: np.ndarray) -> tuple[Any, Any]:
        losses = []
        for tokens in group:
            *state, metrics = step(*state, {"tokens": tokens})
            losses.append(metrics["loss"])
        return tuple(state), losses

    return advance


def split_by_worker(group: np.ndarray, workers: int) -> np.ndarray:
    """Returns (workers, steps, rows, length + 1), where worker n has the n-th block of rows of each batch."""
    return group.reshape(len(group), workers, -1, group.shape[-1]).swapaxes(0, 1)


def in_rounds(round: Any) -> Advance:
    """For a gasloc_jax.Round. A group is a round."""

    def advance(state: Any, group: np.ndarray) -> tuple[Any, Any]:
        tokens = split_by_worker(group, round.num_workers)
        state, metrics = round(state, {"tokens": tokens}, len(group))
        return state, metrics["loss"]

    return advance


def groups(tokens: TokenFile, steps: int, size: int, **loader: Any) -> Iterator[np.ndarray]:
    """The batches of a run in groups of `size` steps; `loader` are arguments of `make_loader`."""
    with make_loader(tokens, **loader) as batches:
        for _ in range(loader.get("start_step", 0), steps, size):
            yield np.stack([next(batches)["tokens"] for _ in range(size)])


def train(
    advance: Advance,
    state: Any,
    text: Iterable[np.ndarray],
    *,
    after: Callable[[int, Any], Any] = lambda done, state: None,
    losses: Iterable[float] = (),
    snapshot: pathlib.Path | None = None,
) -> tuple[Any, np.ndarray]:
    """Takes all groups of the text. Returns the state, and the mean loss of each group.

    Args:
      after: gets the number of groups that are done and the state, after each.
      losses: of the groups before `text`, as `restored` returns them.
      snapshot: a file that is written every few minutes.
    """
    losses, due = list(losses), time.monotonic() + PAUSE_SECS
    for group in text:
        state, loss = advance(state, group)
        losses.append(float(np.mean(loss)))
        after(len(losses), state)
        if (now := time.monotonic()) >= due:
            if snapshot is not None:
                _store(snapshot, state, losses)
            due = now + max(PAUSE_SECS, (time.monotonic() - now) / SNAPSHOT_SHARE)
            print(f"  step {len(losses) * len(group)}, loss {losses[-1]:.3f}", flush=True)
    return state, np.array(losses)


def _store(path: pathlib.Path, state: Any, losses: list[float]) -> None:
    with replace_atomically(path) as file:
        np.savez(file, *jax.tree.leaves(state), losses=losses)


def restored(snapshot: pathlib.Path, start: Any) -> tuple[Any, list[float]]:
    """State and losses of a snapshot, or `start` and none if there is no such file."""
    if not snapshot.exists():
        return start, []
    leaves, treedef = jax.tree.flatten(start)
    with np.load(snapshot) as stored:  # which has bfloat16 as bare bytes
        state = [jax.device_put(stored[f"arr_{i}"].view(x.dtype), x.sharding) for i, x in enumerate(leaves)]
        return treedef.unflatten(state), list(stored["losses"])


def held_out_loss(loss_fn: Callable[[Any, Any], Any], params: Any, tokens: Mixture, length: int) -> float:
    """The loss on 1024 sequences."""
    evaluate = jax.jit(loss_fn)
    return float(np.mean([evaluate(params, batch) for batch in eval_batches(tokens, 64, length, 16)]))
