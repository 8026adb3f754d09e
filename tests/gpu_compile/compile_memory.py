"""What a GPU holds in a train step, by XLA's plan and by the trainer's estimate, and the largest models that fit.

    python -m tests.gpu_compile.compile_memory --out docs/results/memory.json

It needs no GPU (make gpu-compile), and takes about half a minute for each run. The plans in --out are kept while their
runs are picked alike, so remove that file after a change of the step. Estimates and tables are always made anew.
"""

import argparse
import contextlib
import dataclasses
import io
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.commands import plan
from scape_gasloc.config.presets import PRESETS
from scape_gasloc.simulate.compiled_memory import compiled_memory
from scape_gasloc.simulate.gpu_compiler import ROOT
from scape_gasloc.train._gpu_memory import usable_bytes
from scape_gasloc.train._hardware import device_of
from scape_gasloc.train._memory import estimate_memory

_KEYS = "model_type hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
_KEYS += " head_dim vocab_size"
# The shapes of models on the Hub, from the smallest, so that no network is needed.
HUB: dict[str, dict[str, Any]] = {
    name: dict(zip(_KEYS.split(), shape, strict=True), tie_word_embeddings=name != "TinyLlama-1.1B")
    for name, shape in {
        "SmolLM2-135M": ("llama", 576, 1536, 30, 9, 3, 64, 49152),
        "SmolLM2-360M": ("llama", 960, 2560, 32, 15, 5, 64, 49152),
        "Qwen2.5-0.5B": ("qwen2", 896, 4864, 24, 14, 2, 64, 151936),
        "Qwen3-0.6B": ("qwen3", 1024, 3072, 28, 16, 8, 128, 151936),
        "TinyLlama-1.1B": ("llama", 2048, 5632, 22, 32, 4, 64, 32000),
        "Llama-3.2-1B": ("llama", 2048, 8192, 16, 32, 8, 64, 128256),
        "Qwen2.5-1.5B": ("qwen2", 1536, 8960, 28, 12, 2, 128, 151936),
        "SmolLM2-1.7B": ("llama", 2048, 8192, 24, 32, 32, 64, 49152),
        "Qwen3-1.7B": ("qwen3", 2048, 6144, 28, 16, 8, 128, 151936),
        "Qwen2.5-3B": ("qwen2", 2048, 11008, 36, 16, 2, 128, 151936),
        "Qwen3-4B": ("qwen3", 2560, 9728, 36, 32, 8, 128, 151936),
    }.items()
}
GPT2 = {
    name: {
        "model_type": "gpt2",
        "n_embd": 64 * heads,
        "n_layer": layers,
        "n_head": heads,
        "n_positions": 1024,
        "vocab_size": 50257,
    }
    for name, layers, heads in (("gpt2", 12, 12), ("gpt2-large", 36, 20))
}

DEVICES = 8
_SHORT = "--data.global_batch 16 --data.accumulate 2 --model.remat True"
WAYS = {
    "adamw": "--optimizer.name adamw",
    "adams": "--optimizer.name adams",
    "scape": "",
    "scape sharded": "--optimizer.sharded True",
    "scape offloaded": "--optimizer.offload on",
    "sharded, offloaded": "--optimizer.sharded True --optimizer.offload on",
    "scape, fsdp 4": "--mesh.data 2 --mesh.fsdp 4",
}
_SHARED = "--mesh.workers_per_device 8"
_TWO = "--workers 2 --device"

# (a configuration or a model that finetune continues, what is special) -> further arguments of plan.
RUNS: dict[tuple[str, str], str] = {
    **{(name, ""): "" for name in PRESETS if name != "finetune"},
    ("gpt2", "T4, so float32"): "--device t4",
    ("SmolLM2-135M", "8 GB"): "--device 8gb",
    ("SmolLM2-135M", "T4, so float32"): "--device t4",
    ("Qwen2.5-0.5B", "24 GB"): "--device 24gb",
    ("Qwen2.5-0.5B", "float32, 24 GB"): "--device t4-24gb",
    ("Qwen2.5-0.5B", "2 workers, recomputing"): f"--workers 2 --optimizer.name adamw {_SHORT}",
    ("Qwen2.5-0.5B", "bits, offloaded, 24 GB"): f"{_TWO} 24gb --optimizer.bits 2 --optimizer.offload on",
    ("Qwen3-0.6B", "bits, masked documents, 40 GB"): f"{_TWO} 40gb --data.mask_documents True",
    (
        "Qwen3-0.6B",
        "whitened onebit, float32, 32 GB",
    ): f"{_TWO} v100-32gb --optimizer.name onebit --optimizer.whiten True",
    ("gpt2-large", "80 GB"): "--device 80gb",
    ("TinyLlama-1.1B", "Muon, 40 GB"): "--device 40gb --optimizer.name muon",
    ("Llama-3.2-1B", "GASLoC in int8, 80 GB"): f"{_TWO} 80gb --outer.name gasloc --outer.payload_dtype int8",
    (
        "Llama-3.2-1B",
        "onebit, offloaded, 32 GB",
    ): f"{_TWO} 32gb --optimizer.name onebit --optimizer.offload on",
    ("Llama-3.2-1B", "2 workers, 80 GB"): f"{_TWO} 80gb --optimizer.name adamw --data.length 4096",
    ("Qwen2.5-1.5B", "SCAPE, 80 GB"): f"{_TWO} 80gb --optimizer.name scape",
    ("Llama-3.2-1B", "SCAPE, offloaded, 24 GB"): f"{_TWO} 24gb --optimizer.name scape --optimizer.offload on",
    ("Qwen2.5-1.5B", "DiLoCo, offloaded, 80 GB"): f"{_TWO} 80gb --outer.name diloco --optimizer.offload on",
    ("Qwen2.5-1.5B", "Muon, 80 GB"): "--device 80gb --optimizer.name muon",
    ("TinyLlama-1.1B", "float32, 40 GB"): "--device v100-40gb --data.length 2048",
    ("SmolLM2-1.7B", "FSDP 2, 40 GB"): "--device 40gb --mesh.fsdp 2",
    ("Qwen3-1.7B", "80 GB"): "--device 80gb",
    ("Qwen3-1.7B", "tensor 2, 80 GB"): "--device 80gb --mesh.tensor 2",
    **{
        ("llama1p8b", f"short batch, {way}"): f"{_SHORT} --data.length 4096 {flags}"
        for way, flags in WAYS.items()
    },
    ("llama1p8b", "recomputing"): "--model.remat True",
    ("llama1p8b", "fsdp 4"): "--mesh.data 2 --mesh.fsdp 4",
    ("gasloc134m", "8 workers on one GPU"): _SHARED,
}

_ABOVE_THE_FIT = {
    "gpt2, T4, so float32": 0.45,
    "SmolLM2-135M, T4, so float32": 0.4,
    "Qwen2.5-0.5B, float32, 24 GB": 0.2,
    "Qwen2.5-0.5B, 2 workers, recomputing": 0.2,
    "TinyLlama-1.1B, Muon, 40 GB": 0.2,
    "TinyLlama-1.1B, float32, 40 GB": 0.2,
    "llama1p8b, short batch, adamw": 0.2,
    "llama1p8b, short batch, adams": 0.25,
}


def config_of(start: str, flags: str) -> settings.Config:
    """The run that `plan` makes of a configuration or a model, and flags."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        arguments = ["--config", start]
        if shape := (HUB | GPT2).get(start):
            (Path(folder) / "config.json").write_text(json.dumps({"max_position_embeddings": 8192} | shape))
            arguments = ["--config", "finetune", "--checkpoint.parameters_from", folder]
        return plan.parse([*arguments, *flags.split()])[1]


def picked(config: settings.Config) -> str:
    """What finetune picks by the estimate, and so may change with it."""
    data, model = config.data, config.model.build()
    return f"{config.optimizer._title}, {data.global_batch} rows in {data.accumulate}, remat {model.remat}"


def report(way: str, preset: str) -> dict[str, Any]:
    """The memory of one of `WAYS`, with SCAPE's published rule as in `llama1p8b`."""
    rule = "" if "optimizer.name" in WAYS[way] else "--optimizer.rule paper"
    config = config_of(preset, f"{_SHORT} {WAYS[way]} {rule}")
    return {
        "parameters": models.num_params(config.model.build()),
        **dataclasses.asdict(compiled_memory(config)),
    }


def stored() -> dict[str, Any]:
    """XLA's plans behind the table in the docs."""
    return json.loads((ROOT / "docs" / "results" / "memory.json").read_text())["plans"]


def excess(config: settings.Config, planned: dict[str, Any]) -> float:
    """By which share the estimate is above XLA's plan."""
    estimate = estimate_memory(config, on_gpu=True)
    return estimate.total_bytes / (planned["kept_bytes"] + planned["temporary_bytes"]) - 1


def most_excess(run: tuple[str, str]) -> float:
    """The limit of `excess`. The estimate must not be too low for any run, which leaves it high for some."""
    return _ABOVE_THE_FIT.get(name_of(run), 0.15)


def name_of(run: tuple[str, str]) -> str:
    return ", ".join(filter(None, run))


def memory_rows(plans: dict[str, Any]) -> Iterator[dict[str, str]]:
    for run, flags in RUNS.items():
        planned = plans[name_of(run)]
        yield {
            "configuration or model": run[0],
            "run": run[1],
            "between steps": f"{planned['kept_bytes'] / 1e9:.2f}",
            "at the peak": f"{(planned['kept_bytes'] + planned['temporary_bytes']) / 1e9:.2f}",
            "estimate": f"{excess(config_of(run[0], flags), planned):+.0%}",
        }


METHODS = {
    "alone, with AdamW": "",
    "`--optimizer.bits 2`": "--workers 4 --optimizer.bits 2",
    "`--optimizer.name onebit`": "--workers 4 --optimizer.name onebit",
    "the same with `--optimizer.offload on`": "--workers 4 --optimizer.name onebit --optimizer.offload on",
    "`--optimizer.name scape --optimizer.offload on`": "--workers 4 --optimizer.name scape --optimizer.offload on",
    "`--outer.name gasloc`": "--workers 4 --outer.name gasloc",
}


def largest(flags: str) -> dict[str, str]:
    """For each size of card, the largest model of `HUB` that fits with the picks of finetune."""
    names, found = list(HUB), {}
    for size in (80, 24, 16, 8):
        device = f"{size}gb"
        while names:
            config = config_of(names[-1], f"{flags} --device {device}")
            if estimate_memory(config, on_gpu=True).total_bytes <= usable_bytes(
                device_of(device).memory_bytes
            ):
                break
            names.pop()
        found = {f"{size} GB": names[-1] if names else "none"} | found
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    out = parser.parse_args().out
    results = json.loads(out.read_text()) if out.exists() else {"plans": {}}
    for run, flags in RUNS.items():
        name, config = name_of(run), config_of(run[0], flags)
        if results["plans"].get(name, {}).get("picked") != picked(config):
            results["plans"][name] = {"picked": picked(config), **dataclasses.asdict(compiled_memory(config))}
            print(name, results["plans"][name], flush=True)
            out.write_text(json.dumps(results, indent=1) + "\n")
    results["memory"] = list(memory_rows(results["plans"]))
    results["largest"] = [{"method": method} | largest(flags) for method, flags in METHODS.items()]
    out.write_text(json.dumps(results, indent=1) + "\n")
