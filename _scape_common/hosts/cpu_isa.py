"""Detects the CPU's instruction set, since a program that XLA compiled for another one dies of SIGILL."""

import itertools
import os
import platform
import re
from pathlib import Path

from _scape_common.hosts.texts import of_all

# XLA's names of the levels of x86, from the lowest, and Linux's of what each adds.
_LEVELS = {
    "SSE4_2": {"sse4_2"},
    "AVX": {"avx"},
    "AVX2": {"avx2", "fma"},
    "AVX512": {"avx512f", "avx512cd", "avx512vl", "avx512bw", "avx512dq"},
}
_FLAG = "--xla_cpu_max_isa"
_CPU_INFO = Path("/proc/cpuinfo")


def _features() -> set[str]:
    text = _CPU_INFO.read_text() if _CPU_INFO.exists() else ""
    listed = re.search(r"^(?:flags|Features)\s*:(.*)", text, re.MULTILINE)
    return set(listed[1].split() if listed else ())


def fingerprint() -> str:
    """Describes the CPU's features, or else names the host. Hosts that agree can run each other's compiled programs."""
    return " ".join(sorted(_features())) or platform.node()


def use_common_instructions() -> None:
    """Limits XLA to the instructions of all hosts, so replicas round alike. All ranks call it before devices start."""
    features = _features()
    supported = list(itertools.takewhile(lambda level: _LEVELS[level] <= features, _LEVELS))
    levels = set(of_all("instructions", supported[-1] if supported else ""))
    flags = os.environ.get("XLA_FLAGS", "")
    if len(levels) > 1 and _FLAG not in flags:
        lowest = next(level for level in _LEVELS if level in levels)
        os.environ["XLA_FLAGS"] = f"{flags} {_FLAG}={lowest}".strip()
