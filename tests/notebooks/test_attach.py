"""`notebook.attach` on real engines of ipyparallel: cells, mistakes, lost engines, keys and GPUs."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading

import psutil
import pytest

from scape_gasloc.launch import notebook
from scape_gasloc.launch.notebook import CellError
from tests.gpu_stub import stub
from tests.helpers import long
from tests.scape_gasloc.distributed.cluster import until
from tests.scape_gasloc.runs_for_tests import ROOT, environment

ipyparallel = pytest.importorskip("ipyparallel", reason="make test-notebooks runs these")
HOST = socket.gethostname()
GATHER = "from jax.experimental.multihost_utils import process_allgather as gather"


@contextlib.contextmanager
def engines_in(folder, *environments):
    """Yields the clients' connection file and the engines, which must leave no process behind after SIGTERM."""

    def start(module, variables, *flags):
        command = [sys.executable, "-m", f"ipyparallel.{module}", f"--profile-dir={folder}", *flags]
        return psutil.Popen(command, cwd=folder, env=variables, stderr=subprocess.DEVNULL)

    flags = "--IPController.enable_curve=True", "--HeartMonitor.period=1000"
    controller = start("controller", environment(), *flags)
    engines = [start("engine", x, "--IPEngine.wait_for_url_file=120") for x in environments]
    try:
        until((file := folder / "security/ipcontroller-client.json").exists, str)
        yield file, engines
    finally:
        alive = [x for x in (*engines, controller) if x.poll() is None]
        family = alive + [child for x in alive for child in x.children(recursive=True)]
        for process in alive:
            process.terminate()
        until(lambda: not any(map(is_running, family)), lambda: list(filter(is_running, family)), 30)
        notebook._close_running()
        for process in (*engines, controller):
            process.wait()


def is_running(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE


def workers_of(engines):
    children = [x for engine in engines for x in engine.children(recursive=True)]
    return [x for x in children if is_running(x) and "scape_gasloc" in " ".join(x.cmdline()[1:])]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with engines_in(tmp_path_factory.mktemp("engines"), environment(), environment()) as found:
        yield found


@pytest.fixture(autouse=True)
def interruptible():
    """A kernel takes SIGINT, but a shell's background job ignores it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def group(cluster):
    with notebook.attach(2, cluster[0]) as group:
        group.run(GATHER, setup=True)
        yield group
    assert not workers_of(cluster[1])


def test_cells_run_in_one_group_and_an_exception_names_its_host(group, capsys):
    group.run("x = 10 * worker\nprint(gather(np.array(x)))")
    assert sorted(capsys.readouterr().out.splitlines()) == ["[0] [ 0 10]", "[1] [ 0 10]"]
    with pytest.raises(CellError, match=rf"(?s)^worker 1 raised on {HOST}:\n.*line 1.*ZeroDivisionError"):
        group.run("1 / (worker - 1)")
    assert [x.sum() for x in group.fetch("np.full(700_000, x)")] == [0, 7_000_000]


def test_a_client_without_the_key_runs_nothing(cluster, tmp_path):
    """It skips the registration, which would fail first, and sends to the port that serves the engines."""
    import zmq

    known = json.loads(cluster[0].read_text())
    wrong = zmq.curve_keypair()[0].decode()
    for key in (None, wrong):
        with pytest.raises(TimeoutError):
            ipyparallel.Client(known | {"curve_serverkey": key}, timeout=1)
    with contextlib.closing(ipyparallel.Client(known)) as client:
        client.wait_for_engines(2, timeout=120, interactive=False)
        engine = client[0].apply_sync(eval, "get_ipython().kernel.ident").encode()
        for name, key in (("none", None), ("wrong", wrong), ("right", known["curve_serverkey"])):
            with zmq.Context() as context, context.socket(zmq.DEALER) as link:
                link.linger = 0
                if key:
                    link.curve_serverkey = key.encode()
                    link.curve_publickey, link.curve_secretkey = zmq.curve_keypair()
                link.connect(f"{known['interface']}:{known['mux']}")
                code = {"code": f"open({str(tmp_path / name)!r}, 'w').close()", "silent": True}
                client.session.send(link, "execute_request", code, ident=engine)
                link.poll(20_000 if name == "right" else 1000)
    assert [file.name for file in tmp_path.iterdir()] == ["right"]


@long
def test_an_interrupt_keeps_the_variables(group):
    threading.Timer(2, os.kill, (os.getpid(), signal.SIGINT)).start()
    with pytest.raises(CellError, match=r"(?s)before the interrupt.*the workers run on"):
        group.run("import time\nkept = 5\ntime.sleep(600)")
    assert group.fetch("kept") == [5, 5]


@long
def test_a_worker_alone_in_a_collective_is_ended_and_a_restart_runs_the_setup(group):
    group.run("kept = gather(np.zeros(3))")
    with pytest.raises(CellError, match=rf"(?s)worker 0 did not finish on {HOST} within 2 s.*group.restart"):
        group.run("if worker == 0:\n    gather(np.zeros(3))", 2)
    group.restart()
    assert group.fetch("'kept' in dir(), int(gather(np.array(worker)).sum())") == [(False, 1)] * 2


@long
def test_a_collective_that_a_failed_cell_left_never_meets_the_next_cell(group):
    group.run(
        "mesh = jax.sharding.Mesh(jax.devices(), ('data',))\n"
        "a = jax.device_put(np.ones((2, 400, 400), 'f'), jax.NamedSharding(mesh, jax.P('data')))\n"
        "f = jax.jit(lambda a: (a @ a).sum(0))\nf(a).block_until_ready()"
    )
    with pytest.raises(CellError, match=r"(?s)ZeroDivisionError.*OSError.*all workers were ended"):
        group.run("if worker == 1:\n    raise OSError()\ny = f(a)\n1 / 0")


@long
def test_a_worker_that_dies_between_cells_is_named_and_setup_cells_keep_their_place(group):
    for name, source in (("a", "x = 1"), ("b", "y = 10 * x"), ("a", "x = 2")):
        group.run(source, setup=name)
    first, second = map(psutil.Process, group.fetch("__import__('os').getpid()"))
    second.kill()
    until(lambda: not is_running(first), str)
    with pytest.raises(CellError, match=f"worker 1 on {HOST} was ended by SIGKILL"):
        group.run("1")
    group.restart()
    assert group.fetch("y") == [20, 20]


@long
def test_a_killed_kernel_and_a_second_notebook_do_no_harm(group, cluster):
    attach = f"notebook.attach(2, {str(cluster[0])!r})"
    source = f"import os\nfrom scape_gasloc.launch import notebook\n{attach}\nos._exit(0)"
    subprocess.run([sys.executable, "-c", source], env=environment(), check=True, timeout=200)
    with pytest.raises(CellError, match="taken over by another notebook"):
        group.run("1")
    assert len(workers_of(cluster[1])) == 4  # with their supervisors
    group.restart()
    assert group.fetch("worker") == [0, 1] and len(workers_of(cluster[1])) == 4


@long
def test_the_trainer_saves_at_an_interrupt_and_its_errors_are_shown(group, cluster, capsys):
    log = cluster[0].parents[1] / "run/metrics.jsonl"

    def interrupt():
        until(lambda: log.exists() and "loss" in log.read_text(), str)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt).start()
    with pytest.raises(KeyboardInterrupt):
        group.train("--config tiny --optimizer.name adams --mesh.data 2 --run.steps 99999 --run.folder run")
    assert list(log.parent.glob("checkpoints/[0-9]*"))
    with pytest.raises(CellError, match=rf"on {HOST} failed with exit code 2"):
        group.train("--config tiny --run.stepz 1")
    assert "stepz" in capsys.readouterr().out and group.fetch("callable(gather)") == [True, True]


@long
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_restart_goes_on_without_a_lost_engine(tmp_path, number, capsys):
    with engines_in(tmp_path, environment(), environment()) as (file, engines):
        group = notebook.attach(2, file)
        family = [engines[0], *engines[0].children(recursive=True)]
        for process in family if number == signal.SIGSTOP else family[:1]:
            process.send_signal(number)
        with pytest.raises(CellError, match=rf"(?s) on {HOST} .*group.restart"):
            group.run("import time\ntime.sleep(60)", 3)
        group.restart()
        assert group.fetch("workers") == [1] and "1 worker on" in capsys.readouterr().out
        for process in filter(is_running, family[::-1] if number == signal.SIGSTOP else ()):
            process.kill()
        until(lambda: not any(map(is_running, family)), str, 30)


@long
def test_hosts_that_differ_are_refused(tmp_path):
    with engines_in(tmp_path, environment(), environment() | {"JAX_NUM_CPU_DEVICES": "2"}) as (file, engines):
        with pytest.raises(CellError, match="all processes must have the same devices"):
            notebook.attach(2, file)
        assert not workers_of(engines)


def train_as_in_the_notebook(group):
    """Returns each worker's loss after three steps of SCAPE, with the notebook's setup cells and a smaller model."""
    cells = json.loads((ROOT / "notebooks/multi_host.ipynb").read_text())["cells"]
    source = "\n".join("".join(x["source"][1:]) for x in cells if x["source"][0] == "%%workers setup\n")
    smaller = ("800, 16, 32", "3, 2, 8"), ("n_layers=2", "n_layers=1"), ("0, 128)", "0, 2)")
    with_kernels = "scape(schedule,", "scape(schedule, rule='paper',"
    for old, new in (*smaller, with_kernels):
        assert old in source
        source = source.replace(old, new)
    group.run(f"shared = 'runs'\n{source}")
    return group.fetch("advance(make('SCAPE'), 0, 3)['loss']")


@long
@pytest.mark.skipif(bool(stub.missing()), reason="the stub GPU needs a C++ compiler and make gpu-compile")
def test_engines_and_local_workers_divide_the_gpus_and_launch_the_kernels(tmp_path, group):
    on_cpu, machine = train_as_in_the_notebook(group), stub.Machine(tmp_path, devices=2)
    with engines_in(tmp_path, machine.environment(), machine.environment()) as (file, _):
        on_gpu = notebook.attach(2, file)
        assert on_gpu.fetch("[x.local_hardware_id for x in jax.local_devices()]") == [[0], [1]]
        assert train_as_in_the_notebook(on_gpu) == pytest.approx(on_cpu, rel=1e-4)
    assert stub.SCAPE <= set(machine.log().kernels_in_training()) and not machine.log().faults()
    machine.devices, ids = 4, "[x.local_hardware_id for x in jax.local_devices()]"
    source = f"from scape_gasloc.launch import notebook\nprint(notebook.start(2, gpus=True).fetch({ids!r}))"
    assert "[[0, 1], [2, 3]]" in machine.run("-c", source)
