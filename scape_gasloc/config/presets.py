"""Defines the named configurations: the papers' runs, the demos, and a tiny one for tests.

gpt345m, llama500m and llama1p8b are the runs of SCAPE (arXiv 2607.01678), gasloc134m and gasloc551m those of GASLoC (arXiv
2606.11081). docs/reproduce.md says which of their settings the papers leave open.
"""

import dataclasses
from collections.abc import Collection
from typing import Any

from scape_gasloc._fields import did_you_mean, update
from scape_gasloc.config._config import Config
from scape_gasloc.config._model_section import ModelConfig
from scape_gasloc.config._optimizer_section import OptimizerConfig
from scape_gasloc.config._outer_section import PUBLISHED_STEP, OuterConfig
from scape_gasloc.config._sections import (
    CheckpointConfig,
    DataConfig,
    EvalConfig,
    LogConfig,
    MeshConfig,
    RunConfig,
    ScheduleConfig,
)
from scape_gasloc.config._tuned_defaults import OUTER_STEP
from scape_gasloc.whitening import defaults as whitening

# The tokenizer of Llama 2, from a model that needs no account on the hub.
_LLAMA = "TinyLlama/TinyLlama-1.1B-Chat-v1.0"
# Folder that a configuration reads -> --source and --tokenizer of scape-gasloc prepare that make it.
_TEXTS = {
    "data/openwebtext-gpt2": ("openwebtext", "gpt2"),
    "data/slimpajama-6b-llama": ("slimpajama6b", _LLAMA),
    "data/fineweb-llama": ("fineweb-10bt", _LLAMA),
    "data/fineweb-100gb-llama": ("HuggingFaceFW/fineweb --subset sample-100BT --max-text-mb 100000", _LLAMA),
}
_SHORT_ROUND = 4  # local steps; with int4 and one peer, about 1/50 of the bytes of dense training
# What `plan` advises if a compressed run does not fit: it has under half the state of AdamW with bits.
LITTLE_STATE = {
    "optimizer.name": "onebit",
    "optimizer.bits": 0,
    "optimizer.density": 1,
    "optimizer.whiten": True,
}


def demo() -> Config:
    """Eight virtual workers train a byte-level Llama on the standard library's sources: minutes on two CPU cores.

    The optimizer is whitened onebit.
    """
    return tune_with_whitening(_untuned_demo())


def scape_demo() -> Config:
    """Returns the demo with SCAPE at its defaults."""
    optimizer = {"name": "scape", "density": 0.1}
    schedule = {"learning_rate": 1e-3, "end_learning_rate": 1e-4}
    return update(_untuned_demo(), {"run.name": "scape-demo", "optimizer": optimizer, "schedule": schedule})


def gasloc_demo() -> Config:
    """Eight virtual islands of one device exchange in random pairs every ten steps: minutes on two CPU cores.

    The command line makes the rounds shorter and whitens the gradients, where its flags allow that (docs/gossip.md).
    """
    return dataclasses.replace(
        scape_demo(),
        run=RunConfig(name="gasloc-demo", steps=1000),
        optimizer=OptimizerConfig(name="adamw"),
        outer=OuterConfig(name="gasloc", local_steps=10),
        mesh=MeshConfig(worker=8, platform="cpu"),
    )


def gossip_defaults(config: Config, chosen: Collection[str]) -> dict[str, Any]:
    """Returns the tuned settings for `gasloc-demo`, leaving out those that would conflict with the user's `chosen` ones.

    The schedule and the rounds do not depend on the inner optimizer, since runs that train together may each choose their
    own.
    """
    outer = config.outer
    if outer.name == "none":
        return {}
    values: dict[str, Any] = {"schedule.learning_rate": 0.0028, "schedule.warmup_fraction": 0.2}
    # Sparse gossip does not support int4, and on the complete graph int4 would change DAdam's update rule.
    if outer.payload_density == 1 and not ("dadam" in outer.name and outer.topology == "complete"):
        values["outer.payload_dtype"] = "int4"
    if config.optimizer.name == "adamw":
        values |= {"optimizer.whiten": True, "optimizer.b2": 0.999, "optimizer.weight_decay": 0.01}
    # DAdam has rounds of one step, and a delay or a higher outer.fewest_steps may not fit into a short round.
    if outer.name != "dadam" and not outer.delay and outer.fewest_steps <= _SHORT_ROUND:
        values["outer.local_steps"] = _SHORT_ROUND
    # With more workers, or a user's outer step that suits random pairs, the exponential graph may make them diverge.
    is_stable = config.mesh.worker <= 16 and not any(key in chosen for key in OUTER_STEP)
    if outer.name == "gasloc" and is_stable and outer.payload_density == 1 and not config._has_other_runs:
        values["outer.topology"] = "exponential"
    return values


def tune_with_whitening(config: Config) -> Config:
    """Returns `config` with whitening and matching hyperparameters."""
    return update(config, whitening.whitened_defaults(config, ()))


def _untuned_demo() -> Config:
    return Config(
        run=RunConfig(name="demo", steps=1000),
        model=ModelConfig(preset="demo"),
        data=DataConfig(global_batch=8, length=128),
        optimizer=OptimizerConfig(name="onebit", density=1.0),
        schedule=ScheduleConfig(learning_rate=1.5e-3, end_learning_rate=1.5e-4, warmup_fraction=0.05),
        mesh=MeshConfig(data=8, platform="cpu"),
        eval=EvalConfig(every=200, batches=16, final_batches=64),
        checkpoint=CheckpointConfig(every=400),
        log=LogConfig(every=20),
    )


def tiny() -> Config:
    """Returns a run that takes seconds, for tests and for trying an option."""
    return Config(
        run=RunConfig(name="tiny", steps=20),
        model=ModelConfig(preset="tiny", vocab_size=257),
        data=DataConfig(global_batch=8, length=32),
        optimizer=OptimizerConfig(density=0.1),
        schedule=ScheduleConfig(learning_rate=3e-3, end_learning_rate=3e-4, warmup_fraction=0.1),
        mesh=MeshConfig(data=4, platform="cpu"),
        eval=EvalConfig(every=10, batches=2, final_batches=2),
        checkpoint=CheckpointConfig(every=10),
        log=LogConfig(every=5),
    )


def finetune() -> Config:
    """Fine-tunes the model in checkpoint.parameters_from. The command line adapts the run to model, text and machine."""
    return Config(
        run=RunConfig(name="finetune", steps=300),
        data=DataConfig(global_batch=8, length=128),
        optimizer=OptimizerConfig(name="onebit", density=1.0, b2=0.99, weight_decay=0.0),
        schedule=ScheduleConfig(learning_rate=1e-4, end_learning_rate=0.0, warmup_fraction=0.1),
    )


def gpt345m() -> Config:
    """Trains GPT-2 medium on OpenWebText."""
    data = DataConfig(source="data/openwebtext-gpt2", global_batch=512, accumulate=8, length=1024)
    optimizer = {"b2": 0.999, "weight_decay": 0.01}
    schedule = {"learning_rate": 1.5e-4, "end_learning_rate": 1e-5, "warmup_fraction": 0.05}
    return update(_scape_paper_config("gpt345m", data), {"optimizer": optimizer, "schedule": schedule})


def llama500m() -> Config:
    """Trains the H2O-Danube3-500M architecture on SlimPajama-6B."""
    return _scape_paper_config("llama500m", _slimpajama_data(4096))


def llama500m_whitened() -> Config:
    """Returns `llama500m` with whitened SCAPE."""
    return tune_with_whitening(_untuned_llama500m_whitened())


def llama500m_onebit() -> Config:
    """Returns `llama500m` with whitened onebit."""
    return tune_with_whitening(_untuned_llama500m_onebit())


def llama500m_compressed() -> Config:
    """Returns `llama500m` with AdamW and gradients quantized to two bits."""
    optimizer = {"name": "adamw", "bits": 2, "rule": "compensated", "density_warmup_fraction": 0.0}
    return update(llama500m(), {"run.name": "llama500m-compressed", "optimizer": optimizer})


def _untuned_llama500m_whitened() -> Config:
    return update(llama500m(), {"run.name": "llama500m-whitened"})


def _untuned_llama500m_onebit() -> Config:
    optimizer = {"name": "onebit", "density": 1.0, "b1": 0.95, "density_warmup_fraction": 0.0}
    schedule = {"learning_rate": 1.5e-4, "end_learning_rate": 1.5e-5}  # half of AdamW's
    return update(llama500m(), {"run.name": "llama500m-onebit", "optimizer": optimizer, "schedule": schedule})


def llama1p8b() -> Config:
    """Trains the H2O-Danube-1.8B architecture on SlimPajama-6B."""
    return _scape_paper_config("llama1p8b", _slimpajama_data(2048))


def llama134m() -> Config:
    """Trains a 134 M Llama-3-style decoder on FineWeb with SCAPE. It is from neither paper."""
    return _large_run_config("llama134m", _fineweb_data())


def llama551m() -> Config:
    """Trains a 551 M Llama-3-style decoder on FineWeb with SCAPE. It is from neither paper."""
    return _large_run_config("llama551m", _fineweb_data())


def llama1b() -> Config:
    """Trains TinyLlama's architecture on 20 B tokens of FineWeb, with AdamW and gradients quantized to two bits."""
    data = DataConfig(source="data/fineweb-100gb-llama", global_batch=512, accumulate=16, length=2048)
    return update(
        _large_run_config("llama1b", data),
        {
            "run": {"tokens": 20e9, "steps": 19_074},
            "optimizer": {"name": "adamw", "bits": 2},
            # That of llama500m, by `scaled_schedule`.
            "schedule": {"learning_rate": 5.2e-4, "end_learning_rate": 5.2e-5, "warmup_fraction": 0.1},
            "eval": {"every": 500, "final_batches": 512},
            "checkpoint.every": 500,
        },
    )


def gasloc134m() -> Config:
    """Trains GASLoC's smaller model on 2.7 B tokens of FineWeb: eight workers gossip in random pairs every 30 steps."""
    return _gasloc_paper_config("gasloc134m", steps=1278, learning_rate=3e-3)


def gasloc551m() -> Config:
    """Trains GASLoC's larger model on 11 B tokens."""
    return _gasloc_paper_config("gasloc551m", steps=5255, learning_rate=2e-3)


def _gasloc_paper_config(name: str, steps: int, learning_rate: float) -> Config:
    outer_rate, momentum = PUBLISHED_STEP
    return update(
        _large_run_config(name, _fineweb_data()),
        {
            "run.steps": steps,
            "data.global_batch": 1024,
            "optimizer.name": "adamw",
            "schedule": {"learning_rate": learning_rate, "warmup_fraction": 0.1, "warmup_from": 0.01},
            "outer": {"name": "gasloc", "local_steps": 30, "learning_rate": outer_rate, "momentum": momentum},
            "mesh": {"worker": 8, "data": 1},
            # There are nine models to evaluate: each worker's and their mean.
            "eval": {"every": 150, "batches": 16, "final_batches": 128, "batch_size": 64},
            "checkpoint.every": 150,
        },
    )


def _scape_paper_config(name: str, data: DataConfig) -> Config:
    return update(
        _large_run_config(name, data), {"optimizer": {"rule": "paper", "density_warmup_fraction": 0.1}}
    )


def _slimpajama_data(length: int) -> DataConfig:
    return DataConfig(source="data/slimpajama-6b-llama", global_batch=1024, accumulate=32, length=length)


def _fineweb_data() -> DataConfig:
    return DataConfig(source="data/fineweb-llama", global_batch=512, accumulate=16, length=2048)


def _large_run_config(name: str, data: DataConfig) -> Config:
    return Config(
        run=RunConfig(name=name, steps=100_000),
        model=ModelConfig(preset=name),
        data=data,
        optimizer=OptimizerConfig(density=0.1, b2=0.95, weight_decay=0.1),
        schedule=ScheduleConfig(learning_rate=3e-4, end_learning_rate=3e-5, warmup_fraction=0.02),
        mesh=MeshConfig(data=8),  # GPUs where there are any
        eval=EvalConfig(
            every=1000, batches=32, final_batches=0, batch_size=data.global_batch // data.accumulate
        ),
        checkpoint=CheckpointConfig(every=1000, keep=3),
        log=LogConfig(every=20),
    )


_STARTERS = (demo, scape_demo, gasloc_demo, tiny, finetune)
_SCAPE_MODELS = (gpt345m, llama500m, llama500m_compressed, llama500m_whitened, llama500m_onebit, llama1p8b)
_FINEWEB_MODELS = (llama134m, llama551m, llama1b, gasloc134m, gasloc551m)
PRESETS = {f.__name__.replace("_", "-"): f for f in (*_STARTERS, *_SCAPE_MODELS, *_FINEWEB_MODELS)}
_FULL_SIZE = tuple(name for name, f in PRESETS.items() if f not in _STARTERS)
# These keep their papers' workers on any cluster.
_PAPER_RECIPES = ("gpt345m", "llama500m", "llama1p8b", "gasloc134m", "gasloc551m")
# The configurations before `tune_with_whitening`. The command line changes these, and tunes the result.
_UNTUNED = {
    "demo": _untuned_demo,
    "scape-demo": scape_demo,  # which only the published rule whitens
    "llama500m-whitened": _untuned_llama500m_whitened,
    "llama500m-onebit": _untuned_llama500m_onebit,
}


def preset(name: str) -> Config:
    """Returns the configuration with this name in `PRESETS`.

    The command line derives further settings, for `gasloc-demo` even without flags. To get those of a command, pass its
    arguments to `scape_gasloc.commands.pretrain.parse`.
    """
    if name not in PRESETS:
        hint = did_you_mean(name, tuple(PRESETS)) or " Use one of these."
        raise ValueError(f"--config must be one of {', '.join(PRESETS)}, got {name!r}.{hint}")
    return PRESETS[name]()
