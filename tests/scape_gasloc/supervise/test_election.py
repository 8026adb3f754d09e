"""Which hosts train together, and with which settings."""

import dataclasses
import itertools
import random

import pytest

from scape_gasloc.checkpoint._common_step import Save
from scape_gasloc.commands import pretrain
from scape_gasloc.config import preset, update
from scape_gasloc.supervise._election import Status, connected_with, deserters, next_group
from scape_gasloc.supervise._survivors import for_members, require_survivable


def idle(hosts, saves=(), has_run=True):
    saves = dict(saves)
    return {i: Status(1000 + i, has_run, saves.get(i, Save()), list(hosts)) for i in hosts}


def proposals(statuses, total):
    """The groups that the hosts propose, each from what it hears."""
    views = ((me, {i: statuses[i] for i in status.hears}) for me, status in statuses.items())
    return [group for me, view in views if (group := next_group(me, view, total))]


@pytest.mark.parametrize("total", [2, 3, 4, 5, 6])
def test_exactly_one_side_of_any_split_goes_on(total):
    for sides in itertools.product((False, True), repeat=total):
        halves = [[i for i in range(total) if sides[i] == side] for side in (sides[0], not sides[0])]
        (group,) = proposals(idle(halves[0]) | idle(halves[1]), total)
        assert group.hosts == max(halves, key=len)  # of equal ones, the first host's


def test_groups_share_a_host_whoever_hears_whom():
    draw, pairs = random.Random(0), 0
    for _ in range(2000):
        total = draw.randint(2, 6)
        hears = [[j for j in range(total) if i == j or draw.random() < 0.75] for i in range(total)]
        groups = proposals({i: Status(i, True, Save(), hears[i]) for i in range(total)}, total)
        assert all(a in hears[b] for group in groups for a in group.hosts for b in group.hosts)
        for one, other in itertools.combinations(groups, 2):
            pairs += 1
            assert set(one.hosts) & set(other.hosts)
    assert pairs


def test_a_new_run_waits_for_all_hosts():
    assert not proposals(idle([0, 1], has_run=False), 3)
    (group,) = proposals(idle([0, 1, 2], has_run=False), 3)
    assert group.hosts == [0, 1, 2] and not group.resumes


def test_the_newest_checkpoint_leads_also_after_a_rewind():
    (group,) = proposals(idle([0, 1, 2], {0: Save(3, 900), 1: Save(4, 100), 2: Save(4, 200)}), 3)
    assert group.hosts == [2, 1, 0] and group.ports == [1002, 1001, 1000]


def after(save, *first_hosts):
    """Returns the newest checkpoint after a start under each of these first hosts."""
    for first_host in first_hosts:
        meta = save.successor(first_host)
        save = Save(meta["generation"], save.step + 10, False, meta["lineage"])
    return save


@pytest.mark.parametrize("by_hand", ["b", ""])
def test_a_fork_is_found_whichever_side_has_started_more_often(by_hand):
    common = after(Save(), "a", "a")
    for here, there in itertools.product((1, 2, 5), repeat=2):
        taken_over, unaware = after(common, *[by_hand] * here), after(common, *["a"] * there)
        assert taken_over.has_forked_from(unaware) and not unaware.has_forked_from(taken_over)


def test_a_host_that_was_only_away_has_not_forked():
    history = list(itertools.accumulate(["", "a", "a", "b", "b", "", "", "a"], after, initial=Save()))
    assert not any(x.has_forked_from(y) for x, y in itertools.product(history, repeat=2))


def test_a_host_follows_an_invitation_only_once_and_a_latecomer_waits():
    (group,) = proposals(statuses := idle([0, 1]), 3)
    statuses = idle([0, 1, 2]) | {0: dataclasses.replace(statuses[0], hears=[0, 1, 2], group=group)}
    assert next_group(1, statuses, 3) == group and next_group(2, statuses, 3) is None
    assert connected_with(group.hosts, statuses) == [0, 1, 2] and not deserters(group, statuses)
    statuses[1] = dataclasses.replace(statuses[1], port=7)  # its trainer has ended
    assert next_group(1, statuses, 3) is None and deserters(group, statuses) == [1]


def test_survivors_keep_the_batch_and_the_size_of_a_micro_batch():
    config = update(preset("llama1b"), {"mesh.data": 4, "mesh.replicas": 8, "data.accumulate": 8})
    for count in (2, 3):
        fewer = for_members(config, [i < count for i in range(4)])
        assert (fewer.mesh.data, fewer.tokens_per_step) == (count, config.tokens_per_step)
        assert fewer.data.padded_batch == 2 * fewer.data.accumulate * fewer.mesh.batch_parts
        assert fewer.data.padding == {2: 0, 3: 16}[count]


def test_survivors_keep_their_own_local_steps():
    changes = {"mesh.worker": 6, "outer.local_steps": [1, 2, 3, 4, 5, 6], "data.global_batch": 12}
    fewer = for_members(update(preset("gasloc-demo"), changes), [True, False, True])
    assert (fewer.mesh.worker, fewer.outer.local_steps) == (4, (1, 2, 5, 6))


@pytest.mark.parametrize(
    "changes, problem",
    [
        ({"mesh.worker": 2}, "Give --mesh.worker 4"),
        ({"mesh.worker": 4, "outer.group_size": 2, "outer.payload_dtype": "int4"}, "with 3 of its 4 --hosts"),
    ],
)
def test_a_run_that_could_not_shrink_is_refused_at_its_start(changes, problem):
    with pytest.raises(ValueError, match=problem):
        require_survivable(update(preset("gasloc-demo"), changes), 4)


@pytest.mark.parametrize(
    "flags, problem",
    [
        ("--hosts 127.0.0.1:1 --run.folder x", "two or more"),
        ("--hosts 127.0.0.1:1,127.0.0.1 --run.folder x", "host:port"),
        ("--hosts 127.0.0.1:1 127.0.0.1:2", "needs a --run.folder"),
        ("--hosts 127.0.0.1:1 127.0.0.1:2 --run.folder x", "by --process"),
        ("--hosts 127.0.0.1:1 127.0.0.1:2 --processes 2", "replaces --coordinator"),
        ("--hosts 127.0.0.1:1 127.0.0.1:2 --resume x/checkpoints/4", "To rewind or branch"),
    ],
)
def test_wrong_flags_are_refused_before_any_wait(flags, problem, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x/checkpoints/4").mkdir(parents=True)
    assert pretrain.main(flags.split()) == 2
    assert problem in capsys.readouterr().err


def test_the_folder_of_another_configuration_is_refused(capsys, tmp_path):
    preset("tiny").save(tmp_path / "config.json")
    assert (
        pretrain.main(f"--config demo --run.folder {tmp_path} --hosts 127.0.0.1:1 127.0.0.1:2".split()) == 2
    )
    assert "holds a run of tiny, but this command is for demo" in capsys.readouterr().err
