"""The instructions of this host's processor, for which XLA compiles. A program that uses others dies of SIGILL."""

import contextlib
import functools
import hashlib
import os
import platform
import re
from pathlib import Path

from scape_gasloc._compat import cpu_features
from scape_gasloc.distributed._texts import of_all

# XLA's names of the levels of x86, from the lowest, and numpy's of what each adds.
_LEVELS = {"SSE4_2": ("SSE42",), "AVX": ("AVX",), "AVX2": ("AVX2", "FMA3"), "AVX512": ("AVX512_SKX",)}
_FLAG = "--xla_cpu_max_isa"


@functools.cache
def fingerprint() -> str:
    """Equal on two hosts only if each runs what the other one compiles."""
    features = {name for name, is_there in cpu_features().items() if is_there} or {platform.node()}
    with contextlib.suppress(OSError):  # Linux knows more of them
        listed = re.search(r"^(?:flags|Features)\s*:(.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        features.update(listed[1].split() if listed else ())
    return hashlib.sha256(repr((platform.machine(), sorted(features))).encode()).hexdigest()[:16]


def use_common_instructions() -> None:
    """Lets XLA use the same vector instructions in all processes, whose replicas then round alike.

    All processes call it before JAX starts its devices.
    """
    features = cpu_features()
    own = [level for level, needs in _LEVELS.items() if all(features.get(name) for name in needs)]
    levels = set(of_all("instructions", own[-1] if own else ""))
    flags = os.environ.get("XLA_FLAGS", "")
    if len(levels) > 1 and _FLAG not in flags:
        lowest = next(level for level in _LEVELS if level in levels)
        os.environ["XLA_FLAGS"] = f"{flags} {_FLAG}={lowest}".strip()
