"""What `plan` advises: the fastest way to the loss, by a command that starts the run that was timed."""

import random
import re
import shlex

import pytest

from scape_gasloc import models
from scape_gasloc.commands import plan, pretrain
from scape_gasloc.commands._plan_advice import _describe_method
from scape_gasloc.config import preset, update
from scape_gasloc.simulate import _report as report
from scape_gasloc.simulate._time_to_loss import Candidate, basis_of_steps, fastest, steps_to_loss
from scape_gasloc.train._gpu_memory import usable_bytes
from scape_gasloc.train._hardware import device_of, stage_secs
from scape_gasloc.train._memory import estimate_memory
from scape_gasloc.train.optimizers import make_optimizer
from scape_jax.methods import COMPRESS
from tests.helpers import long

RUNS = (
    "--config llama134m", "--config llama500m-compressed --data.global_batch 64", "--config gasloc134m",
    "--config demo --optimizer.linger 3", "--config gasloc-demo", "--config llama551m --optimizer.name muon",
    "--config llama500m --optimizer.sharded True", "--config llama1p8b --mesh.fsdp 2",
    "--config llama134m --optimizer.name adamw --outer.name gasloc --outer.topology ring --outer.momentum=0.5",
)  # fmt: skip


def candidates_of(text):
    options, config, added = plan._parse(text.split())
    made = plan.make_plan(config, options)[0]
    search = plan._make_search(text.split(), made, added)
    candidates = search.candidates()
    assert set(search.left_out.values()) <= {"does not fit"}
    assert {"alone", "diloco_int4"} <= {*search.left_out, *(x.name for x in candidates)}
    return made, candidates


@long
@pytest.mark.parametrize("seed", range(len(RUNS)))
def test_the_printed_command_starts_the_fastest_run_as_it_was_timed(seed, capsys):
    pick = random.Random(seed).choice
    nodes, per_node, card = pick((2, 3, 4)), pick((1, 2, 8)), pick(("h100", "a100", "rtx4090", "v100-32gb"))
    link = f"--bandwidth {pick(('2mbit', '50mbit', '1gbit', '400gbit'))} --latency {pick(('5us', '30ms'))}"
    text = f"{RUNS[seed]} --workers {nodes * per_node} --nodes {nodes} --device {card} {link}"
    assert plan.main(text.split()) == 0
    name, total, command = re.search(
        r"Take (\S+):\n(?:  .*\n)*  time +(.*?)(?:, and .*)?\n.*\n.* train (.*)", capsys.readouterr().out
    ).groups()
    config, (made, candidates) = pretrain.parse(shlex.split(command))[0], candidates_of(text)
    (timed,) = (x for x in candidates if x.config == config)
    assert (timed.name, report.total_time(timed)) == (name, total)
    assert timed.total_secs <= 1.02 * min(x.total_secs for x in candidates)
    assert config.mesh.devices * (nodes if name == "alone" else 1) == made.config.mesh.devices
    assert config.tokens_per_step == made.config.tokens_per_step
    assert timed.step.workers == config.linked_workers
    assert timed.step.local_steps == (1 if config.outer.name == "none" else config.outer.local_steps)
    assert estimate_memory(config, on_gpu=True).total_bytes <= usable_bytes(device_of(card).memory_bytes)


@long
@pytest.mark.parametrize(
    ("link", "name"),
    [
        ("1tbit", "adamw"),
        ("10gbit", "scape_d0.1"),
        ("300mbit", "scape_d0.01"),
        ("20mbit", "diloco_int4"),
        ("1mbit", "alone"),
    ],
)
def test_advice_goes_with_the_link(link, name):
    run = "--config llama500m-compressed --data.global_batch 16 --workers 2 --device rtx3090-48gb"
    best = fastest(candidates_of(f"{run} --bandwidth {link}")[1])
    assert best.name == name and (best.config.run.steps > 100_000) == name.endswith("int4")


def test_the_workers_of_a_node_share_its_link():
    config = update(preset("llama500m-compressed"), {"mesh.data": 16})
    made, _ = plan.make_plan(config, plan.Settings(nodes=2, bandwidth="10gbit"))
    flat, by_node = (
        made.predict_configured(),
        made.for_config(update(config, {"mesh.data": 2, "mesh.replicas": 8})).predict_configured(),
    )
    assert flat.compute_secs == pytest.approx(by_node.compute_secs)
    # Eight workers send half of their all-to-all across, and a ring carries 15 of 16 shards.
    assert flat.exposed_secs / by_node.exposed_secs == pytest.approx(4 + 15 / 16, rel=0.02)


def test_a_card_without_bfloat16_compresses_at_its_float32_peak():
    assert 0.2 < stage_secs(device_of("t4"), COMPRESS, preset("llama500m").model.build()) < 0.5


@pytest.mark.parametrize(("bits", "steps"), [(1, 1050), (2, 1000)])
def test_one_bit_says_whose_steps_it_borrows(bits, steps):
    config = update(preset("llama500m-compressed"), {"optimizer.bits": bits})
    assert steps_to_loss(config, 1000) == steps
    assert ("factor of onebit" in basis_of_steps([Candidate("run", [], config, None)])) == (bits == 1)


@long
def test_both_tables_agree_if_the_advice_needs_rematerialization(capsys):
    flags = "--config llama500m-compressed --workers 2 --device rtx3090-20gb --data.global_batch 4 --bandwidth 1gbit"
    assert plan.main([*flags.split(), "--model.n_layers", "26"]) == 0
    text = capsys.readouterr().out
    first, last = re.findall(r"(?m)^scape_d0.01 +[\d,]+ +([\d,]+)", text)
    assert first == last and re.search(r" train .* --model.remat", text)


@long
def test_scape_has_its_name_and_its_steps_their_source(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert plan.main("--config llama500m --optimizer.density 0.01 --bandwidth 1gbit".split()) == 0
    table, _, rest = capsys.readouterr().out.partition("The steps are estimated")
    assert "\nscape_d0.01 " in table and "\nadamw_2bit_overlap " in table
    assert "from small runs" in rest and "published rule at density 0.1" in " ".join(rest.split())


def test_the_time_of_scape_includes_the_bytes_of_its_warm_up():
    config = pretrain.parse(["--config", "llama134m", "--run.steps", "2000"])[0]
    made, _ = plan.make_plan(config, plan.Settings(bandwidth="10mbit"))
    run = Candidate("scape", [], config, made.predict_configured())
    tx, params = make_optimizer(config, lambda _: 0.0, "data"), models.abstract_params(config.model.build())
    sent = [tx.wire(params, num_workers=8, step=t).total_bytes for t in range(5, 2000, 10)]
    exposed = run.total_secs - 2000 * (run.step.step_secs - run.step.exposed_secs)
    assert exposed == pytest.approx(2000 * run.step.exposed_secs * sum(sent) / 200 / sent[-1], rel=0.02)


@pytest.mark.parametrize(
    ("steps", "density", "factor"), [(9000, 0.1, 1), (1000, 1 / 128, 1.4), (8000, 0.001, 1.37)]
)
def test_the_compensated_rule_has_its_measured_factors(steps, density, factor):
    config = pretrain.parse(
        f"--config tiny --optimizer.rule compensated --optimizer.density {density}".split()
    )[0]
    assert steps_to_loss(config, steps) == round(factor * steps)


@long
def test_many_nodes_get_groups_as_a_candidate_which_sends_what_int4_does():
    run = "--config llama134m --workers 16 --nodes 16 --device h100 --bandwidth 100mbit --local-steps 30"
    by_name = {x.name: x for x in candidates_of(run)[1]}
    groups, pairs = by_name["gasloc_groups"], by_name["gasloc_int4"]
    assert groups.config.outer.group_size == 4 and groups.config.run.steps < pairs.config.run.steps
    assert groups.step.step_secs == pytest.approx(pairs.step.step_secs, rel=0.05)


@long
def test_the_advised_run_comes_first_and_whole(capsys):
    flags = "--config llama1b --run.tokens 1e10 --workers 16 --hosts a:1,b:1 --device h100 --bandwidth 1gbit"
    assert plan.main(flags.split()) == 0
    before, advice = re.match(r"(?s)(.*?)Take (.*?)\n\n", capsys.readouterr().out).groups()
    assert all(line.startswith("Picked") for line in before.splitlines())
    rows = dict(re.findall(r"(?m)^  (\w+) +(.*)", advice))
    assert list(rows) == ["GPUs", "method", "batch", "tokens", "rate", "memory", "disk", "time"]
    command, hosts = advice.rpartition(" train ")[2].split(" --hosts ")
    config = pretrain.parse(command.split())[0]
    assert rows["GPUs"] == "16 x h100, 8 in each of 2 machines" and config.mesh.devices == 16
    assert (
        rows["rate"].startswith(f"{config.schedule.learning_rate:g} ")
        and f"{config.run.steps:,}" in rows["tokens"]
    )
    assert (hosts, config.run.folder) == ("a:1 b:1", "runs/llama1b")


@long
def test_no_run_is_advised_that_hosts_would_refuse(capsys):
    flags = (
        "--config llama1b --workers 16 --hosts a:1,b:1 --device h100 --bandwidth 1gbit --checkpoint.every 0"
    )
    assert plan.main(flags.split()) == 0
    out = capsys.readouterr().out
    assert "Take alone" in out and "goes on from its checkpoints" in " ".join(out.split())


def test_the_advised_method_names_overlap_once():
    config = update(preset("llama500m-compressed"), {"optimizer.overlap": True})
    assert _describe_method(config) == "adamw in 2 bits with overlap"
