"""Measures the memory of an export, and of a resume with another number of workers.

Call each function without arguments in a fresh process, before JAX has devices.
"""

import contextlib
import dataclasses
import io
import multiprocessing
import tempfile
import threading
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import jax
import numpy as np
import psutil
from jax.sharding import NamedSharding, PartitionSpec

from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.checkpoint._leaves import by_path, shapes
from scape_gasloc.checkpoint._resize import make_resize
from scape_gasloc.checkpoint._saved import Saved
from scape_gasloc.commands import export_hf
from scape_gasloc.config import Config, dotted, preset, update
from scape_gasloc.train._build import make_method, make_step, mesh_of
from scape_gasloc.train._setup import Setup
from scape_gasloc.train.method import Method
from scape_gasloc.train.schedules import make_schedule

GASLOC = {"optimizer.name": "adamw", "outer.name": "gasloc", "mesh.data": 1}
COMPRESS = {"optimizer.name": "adamw", "optimizer.bits": 2}
_MODEL = {"model.width": 512, "model.ff_width": 2048, "model.n_layers": 4, "model.vocab_size": 4096}


def export_peak() -> float:
    """Returns by how many model sizes the resident memory rises in an export from 32 workers."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        run = Path(folder, "run")
        # Memory that this process had freed after the save would hide some of the export's.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            model_bytes = pool.submit(_save_run, run, 32).result()
        process, done = psutil.Process(), threading.Event()
        samples = [process.memory_info().rss]

        def sample() -> None:
            while not done.wait(0.001):
                samples.append(process.memory_info().rss)

        threading.Thread(target=sample, daemon=True).start()
        export_hf.main(export_hf.Settings(run=run, out=Path(folder, "model"), tokenizer="byte"))
        done.set()
    return (max(samples) - samples[0]) / model_bytes


def round_resize_bytes() -> float:
    """Returns the temporary bytes per parameter and device when GASLoC resumes with 16 of 32 workers."""
    jax.config.update("jax_num_cpu_devices", 32)
    return resize_bytes(GASLOC, "mesh.worker", 32, 16)[0]


def compress_resize_bytes() -> float:
    """Returns all bytes per parameter and device when `compress` resumes with 60 of 64 workers."""
    jax.config.update("jax_num_cpu_devices", 64)
    return resize_bytes(COMPRESS, "mesh.data", 64, 60)[1]


def resize_bytes(settings: Mapping[str, Any], axis: str, before: int, after: int) -> tuple[float, float]:
    """Compiles the program of `Checkpoints.restore`. Returns its temporary bytes and all, per parameter and device."""
    old, new = (_make_config({**settings, axis: count}, before * after * 4) for count in (before, after))
    items, method = ("params", "opt_state"), _make_method(new)
    leaves = {item: shapes(by_path(x)) for item, x in zip(items, _make_method(old).abstract(), strict=True)}
    saved = Saved(Path(), 1, {"step": 1, "config": dotted(old), "leaves": leaves, "data": {}, "totals": {}})
    wanted = dict(zip(items, method.abstract(), strict=True))
    to_read, program = make_resize(method.resize, saved.trees_to_resize(wanted, new) or {}, wanted)
    memory, size = program.lower(to_read).compile().memory_analysis(), models.num_params(new.model.build())
    held = memory.argument_size_in_bytes + memory.output_size_in_bytes
    return memory.temp_size_in_bytes / size, (memory.temp_size_in_bytes + held) / size


def _make_config(settings: Mapping[str, Any], batch: int) -> Config:
    base = dataclasses.replace(preset("demo"), optimizer=Config().optimizer)
    return update(base, {**_MODEL, "data.global_batch": batch, **settings})


def _make_method(config: Config) -> Method:
    schedule, no_data = make_schedule(config.schedule, config.run.steps), None
    tx, step = make_step(config, schedule, mesh_of(config, jax.devices("cpu")[: config.mesh.devices]))
    return make_method(Setup(config, config.model.build(), step.mesh, no_data, schedule, tx, step))  # type: ignore[arg-type]


def _save_run(folder: Path, workers: int) -> int:
    """Saves random parameters of workers with a device each, and returns the bytes of one model."""
    jax.config.update("jax_num_cpu_devices", workers)
    config = _make_config(GASLOC | {"mesh.worker": workers, "run.folder": str(folder)}, workers)
    sharding = NamedSharding(jax.sharding.Mesh(np.array(jax.devices("cpu")), ("w",)), PartitionSpec("w"))

    def fill(x: jax.ShapeDtypeStruct) -> jax.Array:
        row = np.random.default_rng(0).random((1, *x.shape), np.float32)
        return jax.make_array_from_callback((workers, *x.shape), sharding, lambda _: row)

    params = jax.tree.map(fill, models.abstract_params(config.model.build()))
    with Checkpoints(runs.new_folder(config)) as checkpoints:
        checkpoints.save(1, params, [jax.numpy.zeros(1)], config=config, data_state={}, totals={})
    return 4 * models.num_params(config.model.build())
