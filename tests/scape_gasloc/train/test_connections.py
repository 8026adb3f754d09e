"""Which groups of devices are connected before a run begins: all that it exchanges in later."""

from scape_gasloc.train._gloo_warmup import partitions
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import options, pair, tiny, together, write_corpus


def test_mesh_groups_are_listed():
    found = partitions({"worker": 4, "data": 2, "fsdp": 1}, {"worker": [((0, 1), (2, 3))]})
    assert found == [
        tuple((place,) for place in range(8)),
        ((0, 2, 4, 6), (1, 3, 5, 7)),
        ((0, 1), (2, 3), (4, 5), (6, 7)),
        ((0, 1, 2, 3, 4, 5, 6, 7),),
        ((0, 2), (4, 6), (1, 3), (5, 7)),
    ]


GOSSIP = {
    "outer.name": "gasloc",
    "outer.local_steps": 1,
    "mesh.worker": 4,
    "mesh.data": 1,
    "optimizer.name": "adams",
}


@long
def test_no_group_is_connected_later(tmp_path):
    """That would fail if a process stood still for 30 s just then. Rounds, evaluations, a checkpoint and the end."""
    config = tiny(
        write_corpus(tmp_path), **GOSSIP, **{"run.steps": 8, "eval.every": 4, "checkpoint.every": 4}
    )
    commands = pair("tests.scape_gasloc.train.groups_process", options(config), options(config))
    found = together(*commands, cwd=tmp_path)
    assert [code for code, _, _ in found] == [0, 0], found
    assert "connected: " in found[0][1] and "later: []" in found[0][1]
