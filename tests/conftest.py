"""Strict settings for every test: 8 virtual CPU devices, no rank promotion (after equinox's conftest).

Warnings are errors too, by pyproject.toml. Importing this file must not start a JAX backend: the number of
devices can only be set before one exists.
"""

import atexit
import functools
import inspect
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator

os.environ.setdefault("JAX_PLATFORMS", "cpu")
if "JAX_COMPILATION_CACHE_DIR" not in os.environ:
    # Many tests compile the same programs, in one process or another. Kept for longer, the cache would leave nothing to
    # compile to the tests that stop a process while it compiles.
    os.environ["JAX_COMPILATION_CACHE_DIR"] = tempfile.mkdtemp(prefix="jax-cache-")
    os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0.5"
    atexit.register(shutil.rmtree, os.environ["JAX_COMPILATION_CACHE_DIR"], ignore_errors=True)

import hypothesis
import jax
import pytest

from tests import s3_server

# No test may reach a cloud, or use the keys of whoever runs it. Nothing listens at this port.
os.environ.update(s3_server.variables(9))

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


# What is `long` of the libraries' folders, by parts of a test's file and name: baselines that only our own measurements use,
# options that few take, the other cases of a matrix.
LONG = {
    "tests": (
        "docstring_examples_pass[pallas_kernels", ".sparseloco]", ".demo]", ".topk]", "_lion]",
    ),
    "scape_jax": (
        "[topk", "[demo", "[sparseloco", "test_chunks.py", "test_elastic.py", "test_extreme_numbers.py",
        "test_offload.py", "test_replay.py", "test_replica.py", "test_sharded.py::test_same",
        "test_sharded.py::test_bfloat16", "jaxpr[options0", "jaxpr[options1-1", "jaxpr[options1-8", "by_hand[8",
        "stands_still[1.0", "lower_index[2", "lower_index[3", "lower_index[5", "single_worker_matches_xla",
        "check_vma_does_not_change_the_result", "test_compile_ahead.py", "[distributed_lion",
        "test_composition.py::test_injected_hyper", "test_none_and_empty_leaves", "test_masked_out_leaves",
        "nnx_model_trains_with_sparse_dense_and_frozen_groups", "test_multi_steps_of_equal", "test_apply_if_finite",
        "test_first_update_reads", "two_mesh_axes", "test_clip_orders", "test_updates_in_a_users_shard_map",
        "test_too_many_kept_entries", "test_only_what_is_sent", "test_kernel_step.py::test_bfloat16",
        "kernels_match_xla[warm-up", "kernels_match_xla[ages", "scape_equals_reference[all at once",
        "scape_equals_reference[W2 leaf", "scape_equals_reference[W8 block bitmap", "scape_equals_reference[W1 leaf",
        "test_scape_with_bfloat16_payload", "test_topk_equals", "test_skip.py::test_a_spike", "scape, all options",
        "scape in a chain", "test_compiled_bfloat16", "test_chained_scape", "step_accepts_nnx_state",
        "minimum[scape leaf", "minimum[scape clipped", "every_level[8-options3", "every_level[8-options6",
        "every_level[8-options7", "every_level[8-options8", "every_level[8-options9", "every_level[2-options13",
        "every_level[2-options14", "linen_matches_a_hand_written_step[1-1",
    ),
    "gasloc_jax": (
        "test_elastic.py", "describe_gives_the_growth_where_it_is_known", "documented_growth_factors_hold",
        "growth_equals_the_reference", "growth_in_turn_matches_the_whole_cycle",
        "growth_is_independent_of_the_rate_schedule", "growth_of_a_matrix_that_is_not_symmetric_matches_reference",
        "growth_of_the_explicit_forms_matches_reference", "growth_without_momentum_is_the_spectral_gap",
        "test_islands.py", "test_offload.py", "test_processes.py", "test_compressed_workers", "sum[gasloc ring int8",
        "is_diloco[1", "is_diloco[8", "test_halves_equal", "ten_rounds_match_reference[dadam",
        "ten_rounds_match_reference[local", "ten_rounds_match_reference[noloco",
        "ten_rounds_match_reference[mixed complete", "ten_rounds_match_reference[gasloc expo",
        "ten_rounds_match_reference[gasloc ring adam", "ten_rounds_match_reference[gasloc pairs odd",
        "scheduled_rates_match_reference[pairs-noloco", "scheduled_rates_match_reference[pairs-local",
        "streaming_matches_reference[noloco", "streaming_matches_reference[explicit form in",
        "streaming_matches_reference[fragments of one", "what_they_lose[int4", "parameters_alone[int4",
        "its_anchor[noloco", "its_anchor[local", "its_anchor[diloco bf16",
        "shared_devices_match_separate_devices[late fragments", "shared_devices_match_separate_devices[diloco in int8",
        "sharing_options_match_separate_devices[scape in islands",
    ),
    "scripts": (
        "hides_no_other[<lambda>-1 of",
    ),
    "models": (
        "loss_and_weights_match_reference[gpt", "differences[gpt", "float32[gpt", "over_layers[gpt",
        "remat_changes_no_gradient_and_recomputes",
    ),
}  # fmt: skip


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    unused = {(folder, part) for folder, parts in LONG.items() for part in parts}
    sampled = set()
    for item in items:
        folder = item.path.parent.name
        found = {(folder, part) for part in LONG.get(folder, ()) if part in item.nodeid}
        unused -= found
        # Triton's kernels run by its interpreter, where it is there.
        if found or "triton" in item.name:
            item.add_marker("long")
        if item.get_closest_marker("sampled") and not item.get_closest_marker("long"):
            if (test := item.nodeid.partition("[")[0]) in sampled:
                item.add_marker("long")
            sampled.add(test)
    if config.args == ["tests"] and unused:
        raise pytest.UsageError(f"tests/conftest.py: LONG must name tests there are, got {sorted(unused)}")
