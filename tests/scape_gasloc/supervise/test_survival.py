"""Runs with --hosts, whose hosts are killed, stopped and started again. scripts/bench/survival.py also splits them."""

import signal

import psutil
import pytest

from scape_gasloc.checkpoint import finished_steps, runs
from scape_gasloc.report import metrics
from scripts.bench._lib import hosts as _hosts
from scripts.bench._lib.hosts import Host
from scripts.bench._lib.supervised import MORTAL, Supervised
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import environment, free_port, options, tiny

pytestmark = [long, pytest.mark.skipif(not _hosts.can_be_made(), reason=_hosts.NEEDS)]

SECS = 600.0
ENDLESS = {"run.steps": 10**6, "run.folder": "run", "checkpoint.every": 20, "schedule.name": "constant"}
ENDLESS |= {"model.n_layers": 1, "log.telemetry": False, "schedule.warmup_fraction": 0.0}
DILOCO = {
    "optimizer.name": "adamw",
    "outer.name": "diloco",
    "outer.payload_dtype": "int4",
    "outer.local_steps": 2,
}


def supervised(folder, config, count, shared=None):
    hosts = [Host(folder / f"host{i}", shared, outside=MORTAL) for i in range(count)]
    return Supervised(hosts, [f"127.0.0.1:{free_port()}" for _ in hosts], options(config), environment())


def train_on(run, hosts):
    """Waits until exactly these hosts have trained past a checkpoint."""
    run.wait_until(lambda: run.step_of(hosts), SECS)
    first = run.step_of(hosts)
    run.wait_until(lambda: (run.step_of(hosts) or 0) > first + 45, SECS)


def send(run, host, number):
    (supervisor,) = psutil.Process(run.processes[host].pid).children()
    supervisor.send_signal(number)


def assert_each_batch_once(folder, stride=1):
    last = finished_steps(folder)[-1]
    logged = [x for x in metrics.read(folder) if "loss" in x]
    assert [(x["step"], x["tokens"]) for x in logged] == [
        (n, 256 * n) for n in range(stride, last + 1, stride)
    ]
    assert runs._read_metadata(folder, last)["data"]["step"] == last


def test_three_hosts_lose_the_first_and_take_it_back(corpus, tmp_path):
    config = tiny(corpus, **ENDLESS, mesh__data=3, data__global_batch=9, data__length=32)
    with supervised(tmp_path, config, 3) as run:
        for host in range(3):
            run.start(host)
        train_on(run, {0, 1, 2})
        run.kill(0)
        train_on(run, {1, 2})
        assert "data.accumulate: 1 -> 2; mesh.data: 3 -> 2" in run.output(1)
        run.start(0)
        train_on(run, {0, 1, 2})
        send(run, 2, signal.SIGINT)
        assert run.codes(SECS) == [130] * 3
    for host in range(3):
        folder = tmp_path / f"host{host}/run"
        steps = [x["step"] for x in metrics.read(folder) if "loss" in x]
        assert steps == list(
            range(1, runs._read_metadata(folder, finished_steps(folder)[-1])["data"]["step"] + 1)
        )
        assert runs.load_config(folder).mesh.data == 3 and not list(folder.glob("damaged/20-*"))


@pytest.mark.parametrize("is_shared", [False, True], ids=["two disks", "one disk"])
def test_of_two_hosts_only_the_first_goes_on_alone(is_shared, corpus, tmp_path):
    config = tiny(corpus, **ENDLESS, **DILOCO, mesh__worker=2, mesh__data=1)
    with supervised(tmp_path, config, 2, tmp_path if is_shared else None) as run:
        run.start(0), run.start(1)
        train_on(run, {0, 1})
        run.kill(0)
        run.wait_until(lambda: "waiting for more hosts" in run.output(1), SECS)
        assert run.output(1).count("training on") == 1
        run.start(0)
        train_on(run, {0, 1})
        send(run, 1, signal.SIGTERM)
        assert run.processes.pop(1).wait(SECS) == 143
        train_on(run, {0})
        # A host that comes back with other settings ends, and the run does not.
        run.start(1, "--run.seed", "1")
        assert run.processes.pop(1).wait(SECS) == 2 and "run.seed" in run.output(1)
        train_on(run, {0})
        send(run, 0, signal.SIGINT)
        assert run.codes(SECS) == [130]
    assert_each_batch_once(tmp_path / ("run" if is_shared else "host0/run"), stride=2)


def test_the_second_host_takes_over_and_a_fork_is_refused(corpus, tmp_path):
    config = tiny(corpus, **ENDLESS, **DILOCO, mesh__worker=2, mesh__data=1)
    hosts, addresses = (
        [Host(tmp_path / x, outside=MORTAL) for x in "ab"],
        [f"127.0.0.1:{free_port()}" for _ in "ab"],
    )
    usual = Supervised(hosts, addresses, options(config), environment())
    swapped = Supervised(hosts[::-1], addresses[::-1], options(config), environment())
    with usual, swapped:
        usual.start(0), usual.start(1)
        train_on(usual, {0, 1})
        usual.kill(1)
        swapped.start(0)
        train_on(usual, {0}), train_on(swapped, {0})
        usual.kill(0), swapped.kill(0)
        before = [finished_steps(host.home / "run") for host in hosts]
        # Beside the first host, which waits, the one that took over finds the fork.
        swapped.start(1), swapped.wait_until(lambda: "waiting for more hosts" in swapped.output(1), SECS)
        swapped.start(0)
        assert swapped.processes.pop(0).wait(SECS) == 2 and "has two histories" in swapped.output(0)
        assert [finished_steps(host.home / "run") for host in hosts] == before
        swapped.kill(1)
        (hosts[0].home / "run").rename(tmp_path / "given up")
        swapped.start(0), swapped.start(1)
        train_on(swapped, {0, 1})
        send(swapped, 0, signal.SIGINT)
        assert swapped.codes(SECS) == [130, 130]
    assert finished_steps(hosts[0].home / "run")[-1] > before[1][-1]
    assert_each_batch_once(hosts[0].home / "run", stride=2)
