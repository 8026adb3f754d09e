"""Programs compiled without LLVM's expensive passes, and without XLA's newer emitters: half, a third of the time to compile.

For modules whose many programs run once or twice on a few numbers. What holds for these to the bit or to a tolerance are
relations of results; the algorithms themselves are tested as users run them, with every optimization: the C kernels, and in
every `test_reference.py` a case at least of each number of workers, codec and selection.

Two programs that must agree to the bit may not do so with the older emitters, which contract other products and sums.
Those modules are "quick" and not "quickest".
"""

import contextlib
import pathlib
import re
from collections.abc import Iterator
from typing import Any

import jax
import pytest
from jax._src import compiler

# One MLIR pipeline a fusion costs more than all else in a program of small leaves. Later JAX has no other emitters.
HAS_OLDER_EMITTERS = jax.__version_info__ < (0, 11)
OPTION = "xla_cpu_use_fusion_emitters"

# What "quick" does, for processes that a test starts.
ENVIRONMENT = {"JAX_DISABLE_MOST_OPTIMIZATIONS": "1"}

# A level, and a pattern for the paths of its modules below tests/. The first match counts.
LEVELS = [
    ("optimized", r".*/test_reference|scape_jax/test_(errors|options|piggyback)"),
    ("optimized", r"gasloc_jax/test_(adapt|diloco|public_steps|topology|swarm_(codec|outliers|roster))"),
    (
        "optimized",
        r"pallas_kernels/test_(compat|cpu_passes|decoder_kernels|gram|mosaic|one_bit|samples|verify)",
    ),
    ("optimized", r"scape_gasloc/models/test_(config|hf_families|rotary)"),
    ("quick", r"test_examples|scape_jax/test_composition|gasloc_jax/test_processes"),
    ("quickest", r"(scape_jax|gasloc_jax|pallas_kernels|scape_gasloc/models)/.*"),
    ("quickest", r"test_readme|common/test_(low_latency|traffic)|scripts/test_revisions"),
    ("quickest", r"scape_gasloc/.*/test_(other_rounds|released|recipes|last_good|sharing|swarm)"),
    ("quick", r"(scape_gasloc|scripts)/.*"),
    ("optimized", r".*"),
]


def with_older_emitters(get_compile_options: Any) -> Any:
    """XLA reads its flags once a process, and JAX takes options for one `jit` at a time: neither is for a module."""

    def get(*args: Any, **kwargs: Any) -> Any:
        options = get_compile_options(*args, **kwargs)
        options.env_option_overrides = [*options.env_option_overrides, (OPTION, False)]
        return options

    return get


@contextlib.contextmanager
def compiled_quickly(older_emitters: bool = HAS_OLDER_EMITTERS) -> Iterator[None]:
    """Holds for every program that is compiled inside, in all threads."""
    jax.config.update("jax_disable_most_optimizations", True)
    with pytest.MonkeyPatch.context() as patch:
        if older_emitters:
            patch.setattr(compiler, "get_compile_options", with_older_emitters(compiler.get_compile_options))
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
    return compiled_quickly(older_emitters=HAS_OLDER_EMITTERS and level == "quickest")
