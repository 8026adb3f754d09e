"""The outer step that the command line picks for a new run in rounds, and the rounds of gasloc-demo."""

import json

import pytest

from scape_gasloc import config as settings
from scape_gasloc.commands import plan, pretrain
from scape_gasloc.config._outer_optimizer import check_stable, growth_warning
from scape_gasloc.config._tuned_defaults import MOMENTA, momentum_for, outer_step
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.train._memory import estimate_memory

BEST = "--config gasloc-demo"
DEMO = f"{BEST} --outer.topology random_pairs --outer.local_steps 10"


def parsed(line):
    return pretrain.parse(line.split())[0]


def step(line):
    outer = parsed(line).outer
    return outer.learning_rate, outer.momentum


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"{DEMO} --run.steps 30", (1.0, 0.0)),
        (f"{DEMO} --run.steps 200", (1.0, 0.3)),
        (f"{DEMO} --outer.local_steps 1", (1.0, 0.3)),
        (f"{DEMO} --outer.local_steps 6", (0.8, 0.7)),
        (f"{DEMO} --outer.local_steps 30", (0.8, 0.7)),
        (f"{DEMO} --outer.local_steps 15 --outer.fragments 2", (0.8, 0.7)),
        (f"{DEMO} --outer.local_steps 30 30 30 30 30 30 30 5", (0.8, 0.7)),
        ("--config scape-demo --outer.name diloco --mesh.worker 2 --mesh.data 4 --run.steps 200", (1.0, 0.3)),
    ],
)
def test_the_step_follows_the_length_and_number_of_rounds(line, expected):
    assert step(line) == expected
    assert plan.parse(line.split())[1].outer == parsed(line).outer


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"{DEMO} --outer.learning_rate 0.7", (0.7, 0.8)),
        (f"{DEMO} --outer.learning_rate 1.0", (1.0, 0.7)),
        (f"{DEMO} --outer.momentum=0.5", (0.9, 0.5)),
        (f"{DEMO} --outer.name noloco", (0.7, None)),
        (f"{BEST} --outer.name local_sgd", (0.7, None)),
        ("--config gasloc134m --run.steps 60", (0.8, 0.7)),
    ],
)
def test_half_a_step_is_completed_and_the_papers_and_other_methods_stay(line, expected):
    assert step(line) == expected


def test_a_stored_run_keeps_its_step(tmp_path):
    stored = settings.to_dict(settings.preset("gasloc-demo"))
    (tmp_path / CONFIG_FILE).write_text(json.dumps(stored))
    assert step(f"--resume {tmp_path}") == step(f"--config-file {tmp_path / CONFIG_FILE}") == (0.7, None)


def test_one_flag_changes_the_method_of_a_run_that_picked(tmp_path):
    (tmp_path / CONFIG_FILE).write_text(json.dumps(settings.to_dict(parsed(DEMO))))
    again = f"--config-file {tmp_path / CONFIG_FILE} --outer.topology None --outer.name"
    assert step(f"{again} local_sgd") == step(f"{again} noloco") == (0.7, None)
    assert step(f"{again} diloco") == step(DEMO) != (0.7, None)


@pytest.mark.parametrize("method", [f"{BEST} --outer.name local_sgd", "--config demo"])
def test_a_step_that_could_be_a_pick_is_not_ignored(method):
    with pytest.raises(ValueError, match=r"outer\.momentum"):
        parsed(f"{method} --outer.momentum 0.9")


def test_a_longer_run_never_gets_less_momentum():
    for local_steps in (1, 2, 5, 10, 30, 500):
        picked = [momentum_for(local_steps, steps) for steps in (1, 10, 100, 300, 1000, 10**4, 10**6)]
        assert picked == sorted(picked) and picked[0] == 0 < picked[-1]


@pytest.mark.parametrize("topology", ["random_pairs", "exponential"])
def test_no_pick_for_pairs_is_warned_of(topology):
    assert parsed(f"{DEMO} --outer.local_steps 1 --run.steps 100000").outer.step_warning() is None
    many = parsed(f"{DEMO} --mesh.worker 32 --data.global_batch 32 --outer.topology {topology}")
    for momentum in MOMENTA[:-1]:
        picked = outer_step(settings.update(many, {"outer.momentum": momentum}), ["outer.momentum"])
        assert picked["outer.momentum"] == momentum and growth_warning(settings.update(many, picked)) is None


@pytest.mark.parametrize("workers", [17, 256])
def test_the_pick_for_a_long_run_on_a_large_exponential_graph_is_stable(workers):
    many = f"--mesh.worker {workers} --data.global_batch {workers} --outer.topology exponential"
    assert growth_warning(parsed(f"{DEMO} {many} --outer.local_steps 30 --run.steps 30000")) is None


def test_a_momentum_of_0_takes_the_memory_of_any_other():
    without, usual = (estimate_memory(parsed(f"{DEMO} --outer.momentum {x}")) for x in (0, 0.5))
    assert without == usual


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", (4, "exponential", "int4")),
        ("--outer.local_steps 30 --outer.payload_dtype float32", (30, "exponential", "float32")),
        ("--outer.delay 5", (10, "exponential", "int4")),
        ("--outer.adapt True --outer.fewest_steps 6", (10, "exponential", "int4")),
        ("--outer.momentum 0.9", (4, None, "int4")),
        ("--outer.payload_density 0.1", (4, None, "float32")),
        ("--mesh.worker 100 --data.global_batch 100", (4, None, "int4")),
        ("--outer.name diloco", (4, None, "int4")),
        ("--outer.name none --mesh.worker 1", (10, None, "float32")),
    ],
)
def test_the_demo_takes_the_best_rounds_that_go_with_its_flags(flags, expected):
    config = parsed(f"{BEST} {flags}")
    assert (config.outer.local_steps, config.outer.topology, config.outer.payload_dtype) == expected
    assert config.optimizer.whiten == (config.outer.name != "none")


def test_members_of_the_demo_agree_whatever_their_inner_optimizers():
    member = f"{BEST} --mesh.worker 1 --swarm.join 127.0.0.1:7447"
    usual, *others = (
        parsed(f"{member} {x}") for x in ("", "--optimizer.name muon", "--optimizer.whiten False")
    )
    assert usual.outer.topology is None and usual.optimizer.whiten
    for other in others:
        assert (other.outer, other.schedule, other.optimizer.whiten) == (usual.outer, usual.schedule, False)


def test_the_demo_is_stable_with_any_number_of_workers():
    for workers in (2, 3, 5, 9, 16, 17):
        line = f"{BEST} --mesh.worker {workers} --data.global_batch {workers} --outer.local_steps 30 --run.steps 9000"
        assert growth_warning(parsed(line)) is None


def test_groups_take_int4_unless_another_payload_is_typed():
    line = "--config gasloc134m --outer.group_size"
    assert parsed(f"{line} 4").outer.payload_dtype == "int4"
    for flags, told in (("4 --outer.payload_dtype int8", "must be int4"), ("3", "must divide mesh.worker")):
        with pytest.raises(ValueError, match=told):
            parsed(f"{line} {flags}")


def test_a_step_is_refused_if_it_must_diverge_within_the_run():
    config = parsed(f"{DEMO} --outer.learning_rate 1 --outer.momentum 0.9 --run.steps 10000")
    with pytest.raises(ValueError, match=r"unstable.*Use outer.momentum 0.\d"):
        check_stable(config, 0)
    check_stable(config, 9900)
