"""Programs compiled without LLVM's expensive passes, in half the time.

For modules whose many programs run once or twice on a few numbers. What holds for these to the bit or to a tolerance are
relations of results; the algorithms themselves are tested as users run them, with every optimization: in
every `test_reference.py` a case at least of each number of workers, codec and selection.
"""

import contextlib
import pathlib
import re
from collections.abc import Iterator

import jax

# What "quick" does, for processes that a test starts.
ENVIRONMENT = {"JAX_DISABLE_MOST_OPTIMIZATIONS": "1"}

# A level, and a pattern for the paths of its modules below tests/. The first match counts.
LEVELS = [
    ("optimized", r".*/test_reference|scape_jax/test_(errors|options|piggyback)"),
    ("optimized", r"gasloc_jax/test_(adapt|diloco|public_steps|topology|swarm_(codec|outliers|roster))"),
    (
        "optimized",
        r"pallas_kernels/test_(compat|cpu_passes|gram|mosaic|one_bit|samples|verify)",
    ),
    ("optimized", r"scape_gasloc/models/test_(config|hf_families|rotary)"),
    ("quick", r"test_(examples|readme)|common/test_(low_latency|traffic)"),
    ("quick", r"(scape_jax|gasloc_jax|pallas_kernels|scape_gasloc|scripts)/.*"),
    ("optimized", r".*"),
]


@contextlib.contextmanager
def compiled_quickly() -> Iterator[None]:
    """Holds for every program that is compiled inside, in all threads."""
    jax.config.update("jax_disable_most_optimizations", True)
    try:
        yield
    finally:
        jax.config.update("jax_disable_most_optimizations", False)


def compiled_as_listed(module: pathlib.Path) -> contextlib.AbstractContextManager[None]:
    """Returns the context in which the tests of this file run."""
    name = module.resolve().relative_to(pathlib.Path(__file__).resolve().parent).with_suffix("").as_posix()
    level = next(level for level, pattern in LEVELS if re.fullmatch(pattern, name))
    if level == "optimized":
        return contextlib.nullcontext()
    return compiled_quickly()
