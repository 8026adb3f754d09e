"""examples/torch_hook.py in several processes over gloo. `make test-torch` runs this without JAX and conftest.py."""

import ast
import importlib.util
import multiprocessing
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]


def run_rank(*arguments):
    from tests import torch_hook_cases

    torch_hook_cases.main(*arguments)


@pytest.fixture
def run(tmp_path):
    """Runs a function of torch_hook_cases.py on each rank. Ranks fork from a server, so that torch is imported once."""
    if not importlib.util.find_spec("torch"):
        pytest.skip("torch is not installed: make test-torch")
    context, processes = multiprocessing.get_context("forkserver"), []
    context.set_forkserver_preload(["tests.torch_hook_cases", "torch._dynamo"])  # DDP imports the latter

    def run(case, *arguments, ranks=2):
        for rank in range(ranks):
            processes.append(context.Process(target=run_rank, args=(rank, ranks, tmp_path, case, arguments)))
            processes[-1].start()
        for process in processes:
            process.join(290)
            assert process.exitcode == 0

    yield run
    for process in processes:
        process.kill()


@pytest.mark.parametrize(
    ("shape", "bits", "ranks"),
    [((96, 64), 2, 4), ((37, 70), 1, 3), ((100, 64), 4, 2), ((130, 2, 2, 2), 2, 3)],
)
def test_hook_matches_reference(run, shape, bits, ranks):
    run("matches_reference", shape, bits, ranks=ranks)


@pytest.mark.long
def test_compiled_hook_matches_reference(run):
    run("matches_reference", (100, 64), 2, True)


@pytest.mark.parametrize(
    ("case", "ranks"),
    [
        ("falls_back_to_eager", 2),
        ("slices_lose_nothing", 3),
        ("counter_matches_the_kernel", 3),
        pytest.param("first_step_has_bounded_memory", 2, marks=pytest.mark.long),
        pytest.param("embedding_has_bounded_memory", 1, marks=pytest.mark.long),
        ("host_never_waits", 2),
        ("collective_of_gpus_keeps_the_bits", 2),
        ("node_groups_inherit_the_timeout", 4),
        ("one_group_is_in_flight", 4),
        ("overflow_drops_all_residuals", 2),
        ("sparse_embedding_is_exact", 2),
        ("other_dtypes_and_layouts", 2),
        ("two_models_share_a_state", 2),
        ("programs_for_version_0_2_work", 2),
        ("one_rank_is_exact", 1),
        ("wrong_use_is_refused", 1),
    ],
)
def test_case(run, case, ranks):
    run(case, ranks=ranks)


@pytest.mark.parametrize("count", [4, 8])
def test_fused_experts_equal_separate_ones(run, count):
    run("fused_experts_equal_separate_ones", count)


@pytest.mark.parametrize("pickled", [False, True])
def test_saved_state_resumes(run, pickled):
    run("resumes", pickled)


@pytest.mark.parametrize(
    ("option", "extra_steps"),
    [("gradient_as_bucket_view", 1), ("find_unused_parameters", 0), ("static_graph", 0)],
)
def test_overlap_keeps_the_bits(run, option, extra_steps):
    run("overlap_keeps_the_bits", {option: True}, extra_steps)


@pytest.mark.parametrize("nodes", ["aabb", "abaa"])
def test_nodes_reduce_densely_first(run, nodes):
    run("nodes_reduce_first", nodes, ranks=4)


@pytest.mark.parametrize(
    ("section", "package"),
    [
        ("DDP", "torch"),
        ("FSDP2", "torch"),
        pytest.param("Hugging Face Trainer", "transformers", marks=pytest.mark.long),
        pytest.param("Accelerate", "accelerate", marks=pytest.mark.long),
        pytest.param("Lightning", "lightning", marks=pytest.mark.long),
    ],
)
def test_recipe_trains_compressed(run, section, package):
    if not importlib.util.find_spec(package):
        pytest.skip(f"{package} is not installed: make ecosystem")
    run("recipe_trains", section, ranks=4 if section == "FSDP2" else 2)


def test_hook_imports_only_torch():
    nodes = list(ast.walk(ast.parse((ROOT / "examples" / "torch_hook.py").read_text(encoding="utf-8"))))
    names = [x.module for x in nodes if isinstance(x, ast.ImportFrom)]
    names += [alias.name for x in nodes if isinstance(x, ast.Import) for alias in x.names]
    assert {name.partition(".")[0] for name in names} - sys.stdlib_module_names == {"torch"}
