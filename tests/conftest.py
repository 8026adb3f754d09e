"""Strict settings for every test: 8 virtual CPU devices, no rank promotion (after equinox's conftest).

Warnings are errors too, by pyproject.toml. Importing this file must not start a JAX backend: the number of
devices can only be set before one exists.
"""

import functools
import gc
import inspect
import os
import sys
from collections.abc import Iterator

from tests import compile_cache

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # its threads spin on the cores of other tests
if "JAX_COMPILATION_CACHE_DIR" not in os.environ:  # pytest's workers inherit it
    compile_cache.use()
# The secret and the consents of whoever runs the tests stay as they are.
os.environ["XDG_CONFIG_HOME"] = str(compile_cache.FOLDER.with_name("config"))
os.environ.pop("SCAPE_SECRET", None)
# The figure of report.html takes a third of a small run. The fixture `figures` draws it.
os.environ["_SCAPE_NO_FIGURE"] = "1"

import hypothesis
import hypothesis.strategies
import jax
import pytest
from jax.experimental.compilation_cache import compilation_cache

from tests import quick_compile, s3_server

# No test may reach a cloud, or use the keys of whoever runs it. Nothing listens at this port.
os.environ.update(s3_server.variables(9))

# `make PYTHON=...` exports the interpreter that makes the environments. Slurm jobs would train with it, and it has no JAX.
os.environ.pop("PYTHON", None)

# Tracing allocates so many objects that Python's default of 700 spends a tenth of the tests' time on garbage collection.
gc.set_threshold(50_000, 20, 100)

jax.config.update("jax_num_cpu_devices", 8)
# (3,) + (4, 3) is almost always a forgotten axis; code under test writes its broadcasts out.
jax.config.update("jax_numpy_rank_promotion", "raise")

# The same examples in every run, and no time limit for one: the first call of each shape compiles.
hypothesis.settings.register_profile("repeatable", deadline=None, derandomize=True, database=None)
hypothesis.settings.load_profile("repeatable")


class _OnlyLibraries:
    """Asked last for a module. Under `make test-libraries` it skips what needs the trainer, or a library of models."""

    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name not in ("scape_gasloc", "scripts", "flax", "equinox", "orbax"):
            return
        # The libraries must do without them.
        if "site-packages" not in next(
            x.filename for x in inspect.stack(0)[1:] if "importlib" not in x.filename
        ):
            pytest.skip(f"needs {name}", allow_module_level=True)


if os.environ.get("ONLY_LIBRARIES"):
    sys.meta_path.append(_OnlyLibraries)


@pytest.fixture(autouse=True, scope="module")
def _drop_compiled_programs(request: pytest.FixtureRequest) -> Iterator[None]:
    """Frees a module's compiled programs: hundreds of 8-device programs otherwise pile up in one process."""
    yield
    jax.clear_caches()
    # A process may come back to this module. A run that its tests share would then be traced again, which some count.
    for shared in vars(request.module).values():
        if isinstance(shared, functools._lru_cache_wrapper):
            shared.cache_clear()
    gc.collect()


@pytest.fixture(autouse=True, scope="module")
def _compile_quickly(request: pytest.FixtureRequest) -> Iterator[None]:
    with quick_compile.compiled_as_listed(request.path):
        yield


@pytest.fixture(autouse=True)
def _restore_compilation_cache() -> Iterator[None]:
    """A sharded worker disables the cache for the process, which would slow down all later tests."""
    yield
    if not jax.config.jax_enable_compilation_cache:
        jax.config.update("jax_enable_compilation_cache", True)
        compilation_cache.reset_cache()


def pytest_collection_finish() -> None:
    """Keeps the imported modules out of later garbage collections."""
    # Hypothesis looks for what refers to its generator when it first runs, and would not find a frozen object.
    hypothesis.find(hypothesis.strategies.none(), lambda _: True)
    gc.collect()
    gc.freeze()


@pytest.fixture
def figures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("_SCAPE_NO_FIGURE")


@pytest.fixture
def empty_cache(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Gives the processes that a test starts an empty compilation cache, for tests that need them to compile."""
    monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", str(tmp_path_factory.mktemp("programs")))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    sampled = set()
    for item in items:
        if item.get_closest_marker("weekly"):
            item.add_marker("long")
        if item.get_closest_marker("sampled") and not item.get_closest_marker("long"):
            if (test := item.nodeid.partition("[")[0]) in sampled:
                item.add_marker("long")
            sampled.add(test)
