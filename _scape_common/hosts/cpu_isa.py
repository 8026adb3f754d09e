"""Detects the CPU's instruction set, since a program that XLA compiled for another one dies of SIGILL."""

import contextlib
import functools
import hashlib
import os
import platform
import re
from pathlib import Path

from _scape_common._compat import cpu_features
from _scape_common.hosts.texts import of_all

# XLA's names of the levels of x86, from the lowest, and numpy's of what each adds.
_LEVELS = {"SSE4_2": ("SSE42",), "AVX": ("AVX",), "AVX2": ("AVX2", "FMA3"), "AVX512": ("AVX512_SKX",)}
_FLAG = "--xla_cpu_max_isa"


@functools.cache
def fingerprint() -> str:
    """Hashes the CPU's features. Hosts with equal hashes can run each other's compiled programs."""
    features = {name for name, is_there in cpu_features().items() if is_there} or {platform.node()}
    with contextlib.suppress(OSError):  # Linux knows more of them
        listed = re.search(r"^(?:flags|Features)\s*:(.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        features.update(listed[1].split() if listed else ())
    return hashlib.sha256(repr((platform.machine(), sorted(features))).encode()).hexdigest()[:16]


def use_common_instructions() -> None:
    """Limits XLA to the instructions of all hosts, so replicas round alike. All ranks call it before devices start."""
    features = cpu_features()
    supported = [level for level, needs in _LEVELS.items() if all(features.get(name) for name in needs)]
    levels = set(of_all("instructions", supported[-1] if supported else ""))
    flags = os.environ.get("XLA_FLAGS", "")
    if len(levels) > 1 and _FLAG not in flags:
        lowest = next(level for level in _LEVELS if level in levels)
        os.environ["XLA_FLAGS"] = f"{flags} {_FLAG}={lowest}".strip()
