"""Checks that all processes have the same settings, code, package versions and GPU model."""

import hashlib
import importlib.util
import os
import platform
from collections.abc import Iterable, Mapping
from pathlib import Path

import jax

from _scape_common.imports import package_version

CANNOT_START = "cannot start"  # the only fact of a process that calls the run off
NO_SETTINGS = "no settings"  # a fact of a process that will take those of process 0
GPU_MODELS = "GPUs of the node"
_VERSIONS = ("jax", "jaxlib", "jax-cuda13-plugin", "jax-cuda12-plugin", "flax", "optax", "numpy")
_GPUS = Path("/proc/driver/nvidia/gpus")
_MAX_SHOWN = 8  # processes or differences in a message
_MAX_CHARACTERS = 100  # of a value in a message


class UnlikeDevices(ValueError):
    """The processes cannot run one program, since their devices differ in model or number."""


def installation_facts(packages: Iterable[str], on_cpu: bool) -> dict[str, str]:
    """Collects this process's code hashes, versions and GPUs for the rendezvous, without starting JAX's devices."""
    facts = {}
    for package in packages:
        spec = importlib.util.find_spec(package)
        if spec is not None and spec.origin:
            # Sources rather than a commit: they are what runs, also without git and after a change.
            folder = Path(spec.origin).parent
            walk = os.walk(folder, followlinks=True)  # in a checkout, the models are behind a link
            files = sorted(Path(parent, name) for parent, _, names in walk for name in names)
            sources = [path for path in files if path.suffix == ".py"]
            facts[f"code of {package}"] = hash_files(folder, sources)
    facts["Python"] = ".".join(platform.python_version_tuple()[:2])
    facts["kind of processor"] = platform.machine()
    for name in _VERSIONS:
        if (version := package_version(name)) is not None:
            facts[name] = version
    if not on_cpu:
        facts[GPU_MODELS] = ", ".join(sorted(gpu_models())) or "none"
    return facts


def hash_files(folder: Path, files: list[Path]) -> str:
    """Hashes the contents of files, and their names relative to `folder`."""
    digest = hashlib.sha256()
    for file in files:
        digest.update(file.relative_to(folder).as_posix().encode() + b"\0" + file.read_bytes() + b"\0")
    return digest.hexdigest()[:12]


def has_cuda_plugin() -> bool:
    """Returns whether JAX's plugin for NVIDIA GPUs is installed."""
    try:
        return any(importlib.util.find_spec(f"jax_plugins.xla_cuda{version}") for version in (12, 13))
    except ModuleNotFoundError:  # no plugin at all
        return False


def gpu_models() -> set[str]:
    """Returns the models of this machine's NVIDIA GPUs, whether or not they work."""
    models = set()
    for file in _GPUS.glob("*/information"):
        try:
            lines = file.read_text().splitlines()
        except OSError:
            continue
        models |= {line.split(":", 1)[1].strip() for line in lines if line.startswith("Model:")}
    return models


def are_gpus_hidden() -> bool:
    """Returns whether the environment or JAX's settings hide the GPUs from this process."""
    return os.environ.get("CUDA_VISIBLE_DEVICES", "0") in ("", "-1") or jax.config.jax_platforms == "cpu"


def has_accelerators() -> bool:
    """Returns whether JAX will find GPUs or TPUs, without starting them."""
    # On a host with TPUs, JAX sets its platforms when it is imported.
    return "tpu" in (jax.config.jax_platforms or "") or (bool(gpu_models()) and not are_gpus_hidden())


def describe_mismatches(facts: Mapping[int, Mapping[str, str]]) -> str | None:
    """Lists the values on which the ranks disagree, given each rank's facts. Returns None if they all agree."""
    lines, ranks = [], sorted(facts)
    for name in dict.fromkeys(name for rank in ranks for name in facts[rank]):
        ranks_with: dict[str, list[int]] = {}  # by value
        for rank in ranks:
            ranks_with.setdefault(facts[rank].get(name, "not set"), []).append(rank)
        if len(ranks_with) > 1:
            parts = (f"{_truncate_value(value)} in {format_ranks(ranks_with[value])}" for value in ranks_with)
            lines.append(f"  {name}: {join_truncated(parts)}")
    return join_truncated(lines, "\n", "  ") if lines else None


def _truncate_value(value: str) -> str:
    if value.strip() != value or not value:
        value = repr(value)  # quotes make blanks visible
    return value if len(value) <= _MAX_CHARACTERS else value[: _MAX_CHARACTERS - 3] + "..."


def join_truncated(parts: Iterable[str], separator: str = ", ", indent: str = "") -> str:
    """Joins strings, replacing the tail of a long list with "and N more"."""
    parts = list(parts)
    rest = [f"{indent}and {len(parts) - _MAX_SHOWN} more"] * (len(parts) > _MAX_SHOWN)
    return separator.join(parts[:_MAX_SHOWN] + rest)


def format_ranks(indices: Iterable[object]) -> str:
    """Formats ranks, as in "processes 1, 3"."""
    names = list(map(str, indices))
    return f"process{'es' if len(names) > 1 else ''} {join_truncated(names)}"
