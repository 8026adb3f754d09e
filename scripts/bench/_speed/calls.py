"""Times saving and restoring beside Orbax, and sampling beside greedy decoding. It prints a line of JSON for each."""

import functools
import json
import pathlib
import statistics
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

import jax
import optax
import orbax.checkpoint as ocp

from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.config import Config
from scripts.bench._lib.tables import Row
from scripts.bench._speed.steps import cpu_secs

_DECODERS = {"small": (4, 256, 8000), "large": (10, 512, 39000)}  # layers, width, vocabulary
_TURNS = 3


def _in_turns(name: str, ours: Callable[[], Any], baseline: Callable[[], Any]) -> Row:
    _, *turns = ((cpu_secs(ours), cpu_secs(baseline)) for _ in range(1 + _TURNS))  # the first has compiled
    secs, baseline_secs = map(statistics.median, zip(*turns, strict=True))
    return {"command": name, "secs": secs, "baseline": {"secs": baseline_secs}}


def _checkpoints(params: Any, folder: pathlib.Path) -> Iterator[Row]:
    """Ours also copies the arrays, and writes and verifies checksums."""
    state, config = optax.ScaleByAdamState(jax.numpy.zeros(()), params, params), Config()
    with Checkpoints(folder, keep=1, own=True) as checkpoints, ocp.StandardCheckpointer() as orbax:

        def save() -> None:
            checkpoints.save(len(checkpoints.steps), params, state, config=config, data_state={}, totals={})
            checkpoints.wait()

        def save_plainly() -> None:
            orbax.save(folder / "plain", (params, state), force=True)
            orbax.wait_until_finished()

        def restore() -> Any:
            checkpoints.look()
            return checkpoints.restore(params, state, config, checkpoints.newest_whole(print))

        yield _in_turns("saving", save, save_plainly)
        yield _in_turns("restoring", restore, lambda: orbax.restore(folder / "plain", (params, state)))


def _sampling(config: models.Config, params: Any) -> Row:
    def generate(*sampling: Any) -> Any:
        return list(models.generate(config, params, [[1]], 24, models.Sampling(*sampling)))

    return _in_turns("default sampling", functools.partial(generate, 0.8, 0, 0.95), generate)


def main(size: str) -> None:
    layers, width, vocabulary = _DECODERS[size]
    config = models.LlamaConfig(
        vocab_size=vocabulary, n_layers=layers, width=width, ff_width=3 * width, n_heads=8, max_length=128
    )
    params = models.init_params(config, 0)
    with tempfile.TemporaryDirectory() as folder:
        for result in (*_checkpoints(params, pathlib.Path(folder)), _sampling(config, params)):
            print(json.dumps(result | {"input": models.num_params(config)}), flush=True)
