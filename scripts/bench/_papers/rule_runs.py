"""Compares SCAPE's rule "compensated" with dense AdamS and with rivals, in runs of `llama500m` that take minutes.

The learning rate is tuned for dense AdamS, and SCAPE takes it unchanged. Each rival's is tuned for that rival.
"""

import dataclasses
import pathlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

import scape_jax
from scape_gasloc import models
from scape_gasloc.commands import pretrain
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.train._sharing import mesh_for
from scape_gasloc.train.optimizers import make_optimizer
from scape_gasloc.train.schedules import make_schedule
from scripts.bench._lib import english, loop, trainer
from scripts.bench._lib.study import Row, Study, with_error

_STEPS = 8000
_LLAMA = f"--config llama500m {trainer.shrunk(0.3, 16)}"
_RATES = {"rate": tuple(english.on_grid(0.001 * 2 ** (i / 2)) for i in range(-4, 11))}
_DENSE = "--optimizer.name adams"
# Name -> configuration, flags, b1, and the rate at which tuning starts. The configuration of `onebit` also gives the
# embedding a higher rate. DiLoCo has the outer step that the trainer picks, and the b2 and decay of docs/gossip.md.
_RIVALS = {
    "AdamW": ("llama500m", "--optimizer.name adamw", 0.9, 0.00283),
    "whitened `onebit`, d = 0.25": (
        "llama500m-onebit",
        "--optimizer.name onebit --optimizer.density 0.25 --optimizer.whiten True",
        0.975,
        0.00283,
    ),
    "DiLoCo, `int4`, 8 local steps": (
        "llama500m",
        "--optimizer.name adamw --outer.name diloco --outer.payload_dtype int4 --outer.local_steps 8 --mesh.worker 8 "
        "--mesh.data 1 --outer.evaluate_workers False --optimizer.b2 0.999 --optimizer.weight_decay 0.01",
        0.9,
        0.00141,
    ),
}
_GPT = _LLAMA.replace("--model.n_kv_heads 5", "--model.preset gpt345m --model.max_length 64")
_TWICE_THE_BATCH = f"--config llama500m {trainer.shrunk(0.3, 32)}"


class _Setting(NamedTuple):
    flags: str
    workers: int
    first_rate: float  # at which tuning starts
    scape_flags: str = ""


_SETTINGS = {
    "a GPT with a tied head": _Setting(_GPT, 8, 0.00141),
    "twice the batch": _Setting(_TWICE_THE_BATCH, 8, 0.002),
    "twice the batch, 32 workers": _Setting(_TWICE_THE_BATCH, 32, 0.002),
    "the same without clipping": _Setting(_TWICE_THE_BATCH, 32, 0.002, "--optimizer.clip_norm 0"),
    "1 M parameters": _Setting(f"--config llama500m {trainer.shrunk(1.0, 16)}", 8, 0.0005),
}
_OWN_TEXT = "a kind of text for each worker"


@dataclasses.dataclass(frozen=True)
class RuleRun(trainer.Command):
    """With `own_text`, worker n of W reads only the n-th of W parts of the text, whose documents are sorted by topic."""

    own_text: bool = False

    def tuned_flags(self) -> str:
        return f"{super().tuned_flags()} --schedule.end_learning_rate {self.rate / 10:g}"

    def but(self, flags: str) -> "RuleRun":
        """Returns this dense run with another method."""
        return replace(self, flags=self.flags.replace(_DENSE, flags))


def train(text: pathlib.Path, run: RuleRun) -> dict[str, Any]:
    """Returns the final validation loss, and the bytes that a worker has sent."""
    source = ("--data.source", str(text))
    if not run.own_text:
        return trainer.train(run, source)
    # The trainer gives all workers the same mixture, so this loop stands in for it.
    config, _ = pretrain.parse([*run.tuned_flags().split(), *source])
    model, steps, workers = config.model.build(), config.run.steps, config.mesh.data
    tx = make_optimizer(config, make_schedule(config.schedule, steps), "data")
    step = scape_jax.make_train_step(models.loss_fn(model), tx, mesh_for({"data": workers}))
    params, tokens = models.init_params(model, run.seed), open_tokens(text / "train.tokens").tokens
    part, rows = len(tokens) // workers, config.data.global_batch // workers
    starts = np.random.default_rng(run.seed).integers(part - english.LENGTH, size=(steps, workers, rows))
    starts = (starts + part * np.arange(workers)[:, None]).reshape(steps, 1, -1, 1)
    groups = (tokens[x + np.arange(english.LENGTH + 1)].astype(np.int32) for x in starts)
    sent = sum(tx.wire(params, num_workers=workers, step=i + 1).total_bytes for i in range(steps))
    (params, _), _ = loop.train(loop.in_steps(step), (step.place(params), step.init(params)), groups)
    return {"loss": english._validation(text, model)(params)["loss"], "bytes": sent}


def _scape(density: float, flags: str = "", rule: str = "compensated") -> str:
    return f"--optimizer.name scape --optimizer.rule {rule} --optimizer.density {density} {flags}".strip()


def _dense_run(study: Study[RuleRun], steps: int, setting: str, rate: float) -> RuleRun:
    return RuleRun(f"{setting} --run.steps {steps} {_DENSE}", rate, seed=study.seeds[0])


def _dense(
    study: Study[RuleRun], steps: int = _STEPS, setting: str = _LLAMA, rate: float = 0.00141
) -> RuleRun:
    """Returns dense AdamS at its best rate, by default with 0.3 M parameters and 1,024 tokens in a step."""
    return study.tuned(_dense_run(study, steps, setting, rate), _RATES)


def _bytes(study: Study[RuleRun], run: RuleRun, dense: RuleRun) -> str:
    share = study.result(dense)["bytes"] / study.result(run)["bytes"]
    return "1" if share == 1 else f"1/{share:.{int(share < 10)}f}"


def _gap(study: Study[RuleRun], run: RuleRun, dense: RuleRun) -> str:
    """Formats the gap with the first seed alone."""
    return f"{study.result(run)['loss'] - study.result(dense)['loss']:+.3f}"


def methods(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields dense AdamS's loss and SCAPE's gaps over all seeds, and each rival's gap with the seed that tuned it."""
    dense = _dense(study)

    def row(name: str, run: RuleRun, loss: str) -> Row:
        cells = name, f"{run.rate:g}", _bytes(study, run, dense), loss
        return dict(zip(("method", "learning rate", "bytes", "validation loss"), cells, strict=True))

    yield row("dense AdamS", dense, with_error(study.over_seeds(dense)))
    for density in (0.1, 0.01):
        run = dense.but(_scape(density))
        yield row(f"SCAPE, compensated, d = {density}", run, study.gap(run, dense))
    for name, (config, flags, b1, rate) in _RIVALS.items():
        start = RuleRun(dense.but(flags).flags.replace("llama500m", config), rate, b1, dense.seed)
        run = study.tuned(start, _RATES)
        yield row(name, run, _gap(study, run, dense))


def options(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gap at density 0.01 with one option changed."""
    dense = _dense(study)
    warmups = {
        f"density warm-up of {x:,} steps": f"--optimizer.density_warmup_fraction {x / _STEPS:g}"
        for x in (100, 200, 400, 1600)
    }
    others = {"bfloat16 values": "--optimizer.payload_dtype bfloat16", "sharded": "--optimizer.sharded True"}
    for name, flags in ({"defaults": ""} | warmups | others).items():
        run = dense.but(_scape(0.01, flags))
        yield {"option": name, "bytes": _bytes(study, run, dense), "gap": _gap(study, run, dense)}


def _setting(study: Study[RuleRun], name: str) -> Row:
    if name == _OWN_TEXT:
        # The workers' mean gradient is still that of the whole text, so the best rate stays.
        dense = replace(_dense(study), own_text=True)
        sparse = dense.but(_scape(0.01))
    else:
        flags, workers, rate, scape_flags = _SETTINGS[name]
        # One worker gets the same loss sooner.
        dense = _dense(study, setting=f"{flags} --mesh.data 1", rate=rate)
        on_workers = _dense_run(study, _STEPS, f"{flags} --mesh.data {workers}", dense.rate)
        sparse = on_workers.but(_scape(0.01, scape_flags))
    return {"setting": name, "learning rate": f"{dense.rate:g}", "gap": _gap(study, sparse, dense)}


def settings(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gap at density 0.01 with another model, more workers, or unlike workers."""
    return (_setting(study, name) for name in (*_SETTINGS, _OWN_TEXT))


def _dense_for(study: Study[RuleRun], steps: int) -> RuleRun:
    if steps == _STEPS:
        return _dense(study)
    # The learning rate warms up for as many steps as in the longer runs, or the dense run would be an easy rival.
    return _dense(study, steps, f"{_LLAMA} --schedule.warmup_fraction {0.02 * _STEPS / steps:.3g}")


def _rules(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gaps of both rules by the length of the run, with the first seed."""
    for steps in (1000, 3000, _STEPS):
        dense, row = _dense_for(study, steps), {"steps": f"{steps:,}"}
        for name, rule in (("compensated", "compensated"), ("published", "paper")):
            for density in (0.1, 0.01):
                run = dense.but(_scape(density, rule=rule))
                row[f"{name}, d = {density}"] = f"{_gap(study, run, dense)} ({_bytes(study, run, dense)})"
        yield row


def lengths(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gaps of shorter runs. With whitening, the dense run is whitened and tuned too."""
    for steps in (1000, 3000):
        plain = _dense_for(study, steps)
        whitened = study.tuned(replace(plain, flags=f"{plain.flags} --optimizer.whiten True"), _RATES)
        for name, dense in (("no", plain), ("yes", whitened)):
            row = {
                "steps": f"{steps:,}",
                "whitened": name,
                "dense AdamS": f"{study.result(dense)['loss']:.3f}",
            }
            yield row | {f"d = {x}": _gap(study, dense.but(_scape(x)), dense) for x in (0.1, 0.01)}


TABLES = {table.__name__: table for table in (methods, options, settings, lengths)} | {"rules": _rules}
