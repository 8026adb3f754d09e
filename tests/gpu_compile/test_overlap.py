"""The collectives of llama500m run beside its passes on all generations of GPUs, with no flag from the user."""

import pytest

from scape_gasloc import models
from scape_gasloc.train._overlap import exposed_despite_delay
from tests.gpu_compile.compile_overlap import config_of, report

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


def test_gossip_in_int4_sends_its_bits_and_is_as_exposed_as_plan_says():
    found, config = report("9.0", "delay, pair in int4")["collectives"], config_of("delay, pair in int4")
    sent = sum(size for _, size, _ in found)
    assert 4.12 < 8 * sent / models.num_params(config.model.build()) < 4.14
    assert sum(size for _, size, loops in found if not loops) / sent == exposed_despite_delay(config)
