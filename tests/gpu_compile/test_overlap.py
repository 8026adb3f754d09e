"""The collectives of llama500m run beside its loops on all generations of GPUs, with no flag from the user."""

import pytest

from tests.gpu_compile.compile_overlap import report

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("capability", "name", "hidden"),
    [
        ("8.0", "overlap", ["all_to_all", "all_gather"]),
        ("8.9", "overlap, nodes", ["all_to_all", "all_gather"]),
        ("9.0", "overlap, one micro-batch", ["all_to_all", "all_gather"]),
        ("8.9", "SCAPE", ["all_gather"]),
    ],
)
def test_the_collectives_between_workers_are_hidden(capability, name, hidden):
    found = report(capability, name)["collectives"]
    beside = [(kind.removesuffix("_invariant"), size) for kind, size, loops in found if loops]
    assert [kind for kind, _ in beside] == hidden, found
    assert beside[-1][1] < 2e7  # a shard of the message; the gathers inside a node are larger


@pytest.mark.parametrize("name", ["overlap, bfloat16", "overlap, float32", "delay"])
def test_a_dense_all_reduce_is_hidden_whole(name):
    found = report("8.0", name)["collectives"]
    assert sum(size for _, size, loops in found if loops) > 0.999 * sum(size for _, size, _ in found), found
