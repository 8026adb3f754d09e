"""Runs on nodes of several devices: their default layout, their warnings, and what they say about their link."""

import dataclasses
import json
import re
from unittest import mock

import pytest

from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import pretrain
from scape_gasloc.config import preset, update
from scape_gasloc.config._resolver import resolve
from scape_gasloc.report import metrics
from scape_gasloc.train import _nodes
from scripts.bench._lib import hosts as _hosts
from scripts.bench._lib.hosts import Host
from scripts.bench._lib.processes import losses
from tests.helpers import long
from tests.scape_gasloc.config.test_resolver import request_of
from tests.scape_gasloc.distributed.test_hosts import trained

on_hosts = pytest.mark.skipif(not _hosts.can_be_made(), reason=_hosts.NEEDS)
TINY = "--config tiny --model.n_layers 1 --run.steps 6 --log.every 2 --run.compare_every 2 --run.folder run"
ROUNDS = "--optimizer.name adamw --outer.name gasloc --outer.payload_dtype int8 --outer.local_steps 2"


def two_nodes(folder, processes=1, devices=2):
    """Each node has these processes, which share its boot id."""
    hosts = []
    for node in range(2):
        (folder / f"id{node}").write_text(f"{node}\n")
        enter = (
            "sh",
            "-ec",
            'mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@"',
            str(folder / f"id{node}"),
        )
        variables = {"JAX_NUM_CPU_DEVICES": str(devices)}
        hosts += [Host(folder / f"host{node}-{i}", folder, variables, inside=enter) for i in range(processes)]
    return hosts


@long
@on_hosts
@pytest.mark.parametrize(
    ("flags", "processes", "mesh"),
    [("--optimizer.name muon --optimizer.bits 2", 2, (1, 2, 2)), ("", 1, (1, 2, 2)), (ROUNDS, 2, (2, 2, 1))],
)
@pytest.mark.usefixtures("figures")
def test_a_node_trains_like_one_worker_and_times_its_link(flags, processes, mesh, corpus, tmp_path):
    arguments, run = [*f"{TINY} {flags}".split(), "--data.source", str(corpus)], tmp_path / "run"
    told = trained(tmp_path, arguments, two_nodes(tmp_path, processes, 2 // processes))[0]
    stored = runs.load_config(run).mesh
    assert (stored.worker, stored.data, stored.replicas) == mesh and "wastes" not in told
    assert "Mbit/s per worker" in told and ("% (estimated)" in told) == (flags != ROUNDS)
    assert all(0 < x <= 1 for x in metrics.series(metrics.read(run), "communication_share")[1])
    assert json.loads((run / "summary.json").read_text())["communication_estimated"] == (flags != ROUNDS)
    assert "communication, share of the time" in (run / "report.html").read_text()

    plain = f"--mesh.worker {mesh[0]} --mesh.data {mesh[1]} --run.folder plain".split()
    trained(tmp_path, [*arguments, *plain], [Host(tmp_path / "one", tmp_path)])
    assert losses(run) == pytest.approx(losses(tmp_path / "plain"), abs=2e-3)
    if not flags:
        trained(
            tmp_path,
            "--resume run --run.steps 8 --mesh.replicas 1".split(),
            [Host(tmp_path / "one", tmp_path)],
        )
        assert 8 in losses(run)


@long
@on_hosts
def test_a_given_mesh_stays_and_gets_one_warning(corpus, tmp_path):
    flags = f"{TINY} {ROUNDS} --mesh.worker 4 --mesh.data 1 --data.source {corpus}"
    told = trained(tmp_path, flags.split(), two_nodes(tmp_path))[0]
    assert told.count("wastes the link") == 1 and "--mesh.worker 2 --mesh.data 2" in told
    assert runs.load_config(tmp_path / "run").mesh.worker == 4


LIBRARIES = """
import os, warnings, jax, jax.numpy as jnp, numpy as np, optax, gasloc_jax, scape_jax
from jax.sharding import AxisType, Mesh, PartitionSpec as P
jax.distributed.initialize(None, 2, int(os.environ["JAX_PROCESS_ID"]))
flat, nodes = Mesh(jax.devices(), ("data",)), Mesh(np.reshape(jax.devices(), (2, -1)), ("data", "gpu"))
loss_fn = lambda params, x: sum(jnp.mean(x @ w) for w in params)

def own_step(tx, mesh, axis="data", specs=(P(),)):
    def step(params, x):
        return tx.update(scape_jax.value_and_grad(loss_fn, axis_name=axis)(params, x)[1], tx.init(params), params)
    with jax.set_mesh(mesh):
        params = [jax.ShapeDtypeStruct((1024, 1024), "float32", sharding=spec) for spec in specs]
        jax.eval_shape(step, params, jax.ShapeDtypeStruct((8, 1024), "float32", sharding=P(axis)))

def rounds(mesh, inner, **options):
    local = gasloc_jax.make_local_step(loss_fn, inner)
    gasloc_jax.make_round(local, gasloc_jax.gasloc(axis_name="data", **options), mesh, "data").init([jnp.ones((4, 4))])

def said(fn, *args, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fn(*args, **options)
    return " ".join(str(x.message) for x in caught)

assert "8 workers on 2 nodes send 2.9 times" in said(own_step, scape_jax.compress(), flat)
assert not said(own_step, scape_jax.compress(), nodes)
assert not said(own_step, scape_jax.compress("gpu"), nodes, "gpu")
assert "8 workers on 2 nodes" in said(own_step, scape_jax.scape(0.1, axis_name="data"), flat)
assert not said(own_step, scape_jax.scape(0.1, rule="paper", axis_name="data"), flat)
explicit = Mesh(nodes.devices, nodes.axis_names, (AxisType.Explicit,) * 2)
assert "2.5 copies" in said(own_step, scape_jax.compress(), explicit, specs=(P(), P(None, "gpu")))
step = scape_jax.make_train_step(loss_fn, scape_jax.adams(0.1, axis_name="data"), nodes)
assert "replica_axis='gpu'" in said(step.init, [jnp.ones((4, 4))])
assert "8 workers on 2 nodes" in said(rounds, flat, optax.sgd(0.1))
assert "island_axis='gpu'" in said(rounds, nodes, scape_jax.adams(0.1, axis_name="gpu"))
assert not said(rounds, nodes, scape_jax.adams(0.1, axis_name="gpu"), island_axis="gpu")
"""


@long
@on_hosts
def test_the_libraries_warn_only_of_meshes_that_waste_the_link(tmp_path):
    (tmp_path / "user.py").write_text(LIBRARIES)
    trained(tmp_path, [], two_nodes(tmp_path, devices=4), program=tmp_path / "user.py")


@pytest.mark.parametrize(
    ("hosts", "gpus", "chosen", "expected"),
    [
        ("ab", 16, (), (2, 8, 16)),
        ("aabb", 4, (), (2, 2, 64)),
        ("ab", 16, ("data.accumulate",), (2, 8, 32)),
        ("ab", 12, (), (2, 4, 32)),  # the batch does not divide over all
        ("ab", 16, ("mesh.data",), (8, 1, 32)),
        ("abab", 8, (), (8, 1, 32)),
        ("aa", 8, (), (8, 1, 32)),
        (["a", ""], 16, (), (8, 1, 32)),  # only the other host was given a mesh
    ],
)
def test_the_layout_follows_the_cluster_and_keeps_the_micro_batch(hosts, gpus, chosen, expected, monkeypatch):
    monkeypatch.setattr(_nodes, "of_all", lambda topic, text: [text and x for x in hosts])
    monkeypatch.setattr(_nodes, "_count_devices", lambda config, processes: gpus)
    now = dataclasses.replace(resolve(request_of("--config llama500m-compressed")), given=frozenset(chosen))
    config = _nodes.node_rule(now, len(hosts))(now).config
    assert (config.mesh.data, config.mesh.replicas, config.data.accumulate) == expected


@pytest.mark.parametrize(("platform", "replicas"), [("auto", 1), ("tpu", 1), ("cpu", 4)])
def test_the_hosts_of_a_tpu_slice_are_no_nodes(platform, replicas, monkeypatch):
    monkeypatch.setattr(_nodes, "of_all", lambda topic, text: [text, text and "other"])
    monkeypatch.setattr(_nodes, "_count_devices", lambda config, processes: 8)
    monkeypatch.setattr(_nodes, "package_version", {"libtpu": "1"}.get)
    monkeypatch.setattr(_nodes, "gpu_models", set)
    monkeypatch.setattr(_nodes, "jax", mock.Mock())  # the tests' own is held to the CPU
    now = resolve(request_of(f"--config llama500m-compressed --mesh.platform {platform}"))
    assert _nodes.node_rule(now, 2)(now).config.mesh.replicas == replicas


@pytest.mark.parametrize("restated", ["--mesh.data 2", "--mesh.worker 1", "--mesh.replicas 8"])
def test_restating_a_part_of_the_layout_names_the_rest(restated, monkeypatch, capsys):
    monkeypatch.setattr(_nodes, "of_all", lambda topic, text: [text, text and "other"])
    monkeypatch.setattr(_nodes, "_count_devices", lambda config, processes: 16)

    def start(flags):
        now = resolve(request := request_of(f"--config llama500m-compressed {flags}"))
        rule = _nodes.node_rule(now, 2)
        pretrain._explain(request, rule(now), rule)
        return rule(now).config, re.findall(r"To undo that, add (.*)\.", capsys.readouterr().out)

    (advice,) = start(restated)[1]
    assert start(f"{restated} {advice}")[0] == start("")[0]


@pytest.mark.parametrize("other", [{"mesh.fsdp": 2}, {"outer.name": "diloco"}])
def test_replicas_exclude_sharding_and_rounds(other):
    with pytest.raises(ValueError, match="replicas must be 1"):
        update(preset("llama500m"), {"mesh.replicas": 2} | other)
