"""Trains one run of the study."""

import dataclasses
import functools
import pathlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import optax

import gasloc_jax
import scape_jax
from scape_gasloc import models
from scape_gasloc.config import OptimizerConfig, path_predicate
from scape_gasloc.config._optimizers import make_muon
from scape_gasloc.data.token_file import TokenFile, open_tokens
from scape_gasloc.train.optimizers import decay_mask
from scripts.bench._lib import english, loop, revisions
from scripts.bench._lib.english import LENGTH, Numbers, Trainer
from scripts.bench._whitening import forms, modulo, rivals
from scripts.bench._whitening.point import NUMBERS, PEERS, Run

DENSITY_WARMUP = 0.1
_SCHEDULE = {"warmup": 0.2, "floor": 0.1}


def train(text: pathlib.Path, snapshots: pathlib.Path, run: Run) -> dict[str, Any]:
    """See `english.train`; also returns `mean_bytes`."""
    tokens = open_tokens(text / "train.tokens", verify=False)
    model = dataclasses.replace(
        english.model_of(run.size, tokens.vocab_size), tied_head=run.tied, dtype=run.dtype
    )
    free: dict[str, Any] = dict.fromkeys((*NUMBERS, "unlike", "seed"), 0)
    if run.density < 1:
        del free["steps"]  # the warm-up of the density is compiled
    trainer = _trainer(dataclasses.replace(run, **free), model)
    groups = functools.partial(groups_of, tokens, run)
    result = english.train(trainer, model, run, numbers_of(run), groups, text, snapshots)
    return result | {"mean_bytes": result["bytes"] if run.outer else _mean_bytes(run, model)}


def _mean_bytes(run: Run, model: models.LlamaConfig) -> int:
    """Of a step, with those of the density warm-up."""
    wire, params = _rule(run, "data", 1.0, numbers_of(run)).wire, models.abstract_params(model)
    early = range(1, round(DENSITY_WARMUP * run.steps) + 2)
    *sent, final = (wire(params, num_workers=run.workers, step=step).total_bytes for step in (*early, None))
    return int(sum(sent) + (run.steps - len(early)) * final) // run.steps


def groups_of(tokens: TokenFile, run: Run, done: int) -> Iterator[np.ndarray]:
    rows, size = run.batch // LENGTH, run.local_steps
    if not run.unlike:
        shape = {"global_batch": rows, "length": LENGTH, "seed": run.seed}
        yield from loop.groups(tokens, run.steps, size, **shape, start_step=size * done)
        return
    part = len(tokens) // run.workers
    firsts = np.repeat(np.arange(run.workers) * part, rows // run.workers)
    for group in range(done, run.steps // size):
        starts = firsts + np.random.default_rng([run.seed, group]).integers(part - LENGTH, size=(size, rows))
        yield tokens.read_windows(starts.reshape(-1), LENGTH + 1).reshape(size, rows, -1)


def numbers_of(run: Run) -> dict[str, Any]:
    return {name: getattr(run, name) for name in NUMBERS}


def _rule(program: Run, axis_name: str | None, rate: optax.ScalarOrSchedule, numbers: Numbers) -> Any:
    defaults = OptimizerConfig(no_decay=(*OptimizerConfig.no_decay, "embed"))
    common: dict[str, Any] = dict(
        b1=numbers["b1"],
        weight_decay=numbers["weight_decay"],
        weight_decay_mask=decay_mask(defaults),
        axis_name=axis_name,
    )
    if program.optimizer == "adamw":
        return scape_jax.adamw(rate, b2=numbers["b2"], **common)
    if program.optimizer == "muon":
        return make_muon(numbers["momentum"], program.nesterov, rate, b2=numbers["b2"], **common)
    common |= dict(
        block_size=1024,  # shorter than usual, since the smallest parameters would travel whole
        dense=path_predicate((*defaults.dense, *program.whole.split())),
        density_warmup_steps=round(DENSITY_WARMUP * program.steps),
    )
    if program.optimizer == "onebit":
        return scape_jax.onebit(
            rate, program.density, b2=0.99, momentum=numbers["momentum"], linger=3, **common
        )
    return scape_jax.scape(rate, program.density, staleness_power=program.staleness_power, **common)


def optimizer_of(program: Run, axis_name: str | None, numbers: Numbers) -> Any:
    def scaled(part: str, factor: Any) -> Any:
        return optax.masked(optax.scale(factor), lambda params: {name: name == part for name in params})

    form = forms.FORMS.get(program.form)
    return optax.chain(
        *([forms.whitening(form) if form else scape_jax.whiten()] if program.whiten else []),
        _rule(program, axis_name, english.schedule_of(numbers["rate"], {**numbers, **_SCHEDULE}), numbers),
        scaled("embed", numbers["embedding_rate"] / numbers["rate"]),
        scaled("head", numbers["head_factor"]),
        *([_delay_updates()] if program.late else []),
    )


def _delay_updates() -> optax.GradientTransformation:
    return optax.GradientTransformation(optax.tree.zeros_like, lambda new, held, params=None: (held, new))


@functools.lru_cache(4)
def _trainer(program: Run, model: models.LlamaConfig) -> Trainer:
    axis_name = None if program.outer else "data"
    tx = english.holding(numbers_of(Run()), functools.partial(optimizer_of, program, axis_name))
    if program.outer == "sparseloco":
        return rivals.sparseloco(program, models.loss_fn(model), tx, models.abstract_params(model))
    if program.outer:
        return _in_rounds(program, model, tx)
    # Dense methods take the same steps with any number of workers, and one is the quickest.
    is_dense = program.optimizer in ("adamw", "muon") and not program.whiten
    rule = _rule(program, "data", 1.0, numbers_of(Run()))
    sent = rule.wire(models.abstract_params(model), num_workers=program.workers)
    return english.in_steps(model, tx, 1 if is_dense else program.workers, sent.total_bytes)


def _in_rounds(program: Run, model: models.LlamaConfig, tx: Any) -> Trainer:
    graph = program.graph or ("complete" if program.outer == "diloco" else "random_ring")
    rounds = functools.partial(
        english.in_rounds, model, tx, program.workers, program.local_steps, program.delay
    )
    exchange: dict[str, Any] = {"topology": getattr(gasloc_jax, graph)()}
    if program.isotropic:
        gasloc = functools.partial(gasloc_jax.gasloc, **exchange, payload_dtype=program.payload)
        return rounds(
            lambda outer, **options: gasloc(outer=optax.chain(rivals.isotropic(), outer), **options)
        )
    if program.payload == revisions.PLAIN_INT4:
        plain = gasloc_jax.make_payload("int4", random_signs=False)
        return rounds(functools.partial(gasloc_jax.gasloc, **exchange, payload_dtype=plain))
    if not program.payload.startswith("low"):
        return rounds(functools.partial(gasloc_jax.gasloc, **exchange, payload_dtype=program.payload))
    bits = int(program.payload[-1])
    trainer = rounds(functools.partial(modulo.gasloc, **exchange, bits=bits))
    return trainer._replace(share_sent=functools.partial(modulo.share_of_int8, bits=bits, peers=PEERS[graph]))
