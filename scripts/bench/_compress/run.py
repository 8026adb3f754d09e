"""Trains one run of the study: an exchange before a dense optimizer of the study of whitening."""

import dataclasses
import functools
import pathlib
from typing import Any

import optax

import scape_jax
from scape_gasloc import models
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.train._sharing import mesh_for
from scripts.bench._compress import rivals
from scripts.bench._lib import english, loop
from scripts.bench._whitening import point
from scripts.bench._whitening.run import _SCHEDULE, groups_of, numbers_of, optimizer_of


@dataclasses.dataclass(frozen=True)
class Run(point.Run):
    """A run.

    Attributes:
      exchange: compress, powersgd or quantiser; dense for float32, or "" for one worker that takes the whole batch.
      bits: of `compress`, whose bytes the rivals get.
    """

    exchange: str = ""
    bits: int = 0
    overlap: bool = False

    def _methods(self) -> set[str]:
        own = {"compress": self.exchange == "compress", "overlap": self.overlap}
        return super()._methods() | {name for name, is_used in own.items() if is_used}


def train(text: pathlib.Path, snapshots: pathlib.Path, run: Run) -> dict[str, Any]:
    """See `english.train`."""
    tokens = open_tokens(text / "train.tokens", verify=False)
    model = english.model_of(run.size, tokens.vocab_size)
    free: dict[str, Any] = dict.fromkeys((*point.NUMBERS, "unlike", "seed"), 0)
    trainer = _trainer(dataclasses.replace(run, **free), model)
    groups = functools.partial(groups_of, tokens, run)
    return english.train(trainer, model, run, numbers_of(run), groups, text, snapshots)


@functools.lru_cache(1)
def _trainer(run: Run, model: models.LlamaConfig) -> english.Trainer:
    params, workers = models.abstract_params(model), run.workers
    is_dense = run.exchange in ("", "dense")
    tx: Any = english.holding(
        numbers_of(point.Run()), functools.partial(optimizer_of, run, "data" if is_dense else None)
    )
    if is_dense:
        sent = scape_jax.wire_bytes(params, num_workers=workers, method="all_reduce").total_bytes
        return english.in_steps(model, tx, workers if run.exchange else 1, sent)
    front: Any = scape_jax.compress("data", run.bits)
    sent = front.wire(params, num_workers=workers).total_bytes
    if run.exchange == "powersgd":
        front, sent = rivals.low_rank(params, workers, sent)
    elif run.exchange == "quantiser":
        front, sent = rivals.plain_quantiser(params, workers, run.bits)
    return (_with_overlap if run.overlap else english.in_steps)(model, optax.chain(front, tx), workers, sent)


def _with_overlap(model: models.LlamaConfig, tx: Any, workers: int, sent_bytes: int) -> english.Trainer:
    """Overlaps after the warm-up, as the trainer does."""
    step = scape_jax.make_train_step(models.loss_fn(model), tx, mesh_for({"data": workers}), overlap=True)

    def advance(params: Any, state: Any, batch: Any) -> Any:
        params, state, metrics = step(params, state, batch)
        compressed, (numbers, _) = state.optimizer
        if int(compressed.count) < round(_SCHEDULE["warmup"] * float(numbers["the_steps"])):
            params, state = step.flush(params, state)
        return params, state, metrics

    start = lambda params: (step.place(params), step.init(params))  # noqa: E731
    return english.Trainer(
        start, loop.in_steps(advance), lambda state: step.flush(*state)[0], int(sent_bytes)
    )
