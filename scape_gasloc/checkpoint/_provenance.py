"""Records a run's provenance: its command, commit, package versions, machine and model shape."""

import importlib.metadata
import json
import platform
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import jax

from scape_gasloc._compat import package_version
from scape_gasloc.config import Config

CPU_DEVICES = "virtual devices"
_PACKAGES = ("scape-gasloc", "jax", "jaxlib", "flax", "optax", "numpy")


def about(config: Config) -> dict[str, Any]:
    """Returns the provenance section of config.json. The devices must be initialized."""
    device, processes = jax.devices()[0], jax.process_count()
    devices = f"{jax.device_count()} x {device.device_kind}"
    devices += f" in {processes} processes" if processes > 1 else ""
    versions = {name: package_version(name) or "not installed" for name in _PACKAGES}
    return {
        "command": shlex.join([*Path(sys.argv[0]).name.split(), *sys.argv[1:]]),
        "commit": _git_commit(),
        "versions": {"Python": platform.python_version()} | versions,
        "machine": f"{platform.platform()}, {devices}",
        **({CPU_DEVICES: jax.device_count()} if device.platform == "cpu" else {}),
        "model": config.model.build().to_dict(),
    }


def _git_commit() -> str:
    """Returns this code's commit, with a plus sign if the tree is dirty, or "" if unknown."""
    folder = Path(__file__).parents[2]
    if (folder / ".git").exists():
        git = ["git", "-C", str(folder), "describe", "--always", "--abbrev=12", "--exclude=*", "--dirty=+"]
        try:
            return subprocess.run(git, capture_output=True, text=True, timeout=10, check=True).stdout.strip()
        except (OSError, subprocess.SubprocessError):
            return ""
    try:  # pip notes it where it installed from a repository
        source = importlib.metadata.distribution(_PACKAGES[0]).read_text("direct_url.json")
    except importlib.metadata.PackageNotFoundError:
        return ""
    return json.loads(source or "{}").get("vcs_info", {}).get("commit_id", "")[:12]
