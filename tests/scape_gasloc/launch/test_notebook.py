"""`%%workers`: what a cell prints and leaves, values that come back; no exception, hang or death keeps anyone waiting."""

import os
import shutil
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc.launch import Cluster, _cell_worker, _engines, _gpus, notebook
from scape_gasloc.launch._cell_worker import decode, encode
from scape_gasloc.launch.notebook import CellError, CellWorkers
from tests.helpers import long
from tests.quick_compile import ENVIRONMENT


@pytest.fixture(scope="module")
def start():
    """Makes two workers on loopback, which compile quickly; all are ended in the end."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ENVIRONMENT.items():
            patch.setenv(name, value)
        made = []

        def start(**arguments):
            made.append(CellWorkers(Cluster(2, loopback=True), **arguments))
            return made[-1]

        yield start
        for group in made:
            group.close()


@pytest.fixture(scope="module")
def group(start):
    return start()


def printed(capsys):
    return sorted(capsys.readouterr().out.splitlines())


@long
def test_a_cell_runs_on_all_and_what_it_leaves_stays(group, capsys):
    group.run("x = 10 * worker\nprint('a', workers)\nprint('b', end='')")
    assert printed(capsys) == ["[0] a 2", "[0] b", "[1] a 2", "[1] b"]
    group.run("def f(n):\n    return x + n\nf(1)")
    assert printed(capsys) == ["[0] 1", "[1] 11"]
    assert group.fetch("f(2)") == [2, 12]
    # 7 MB of text, while a line of the launcher holds 1 MB.
    np.testing.assert_array_equal(group.fetch("np.arange(700_000, dtype=np.int64)"), [np.arange(700_000)] * 2)


@long
def test_jax_is_one_group(group):
    group.run(
        "from jax.experimental import multihost_utils as mh\n"
        "from jax.sharding import AxisType, NamedSharding, PartitionSpec as P\n"
        "mesh = jax.make_mesh((workers,), ('data',), axis_types=(AxisType.Auto,))\n"
        "y = jax.make_array_from_process_local_data(NamedSharding(mesh, P('data')), np.full((1, 3), worker))\n"
        "total = jax.jit(lambda y: y.sum(0))(y)"
    )
    for array, own in zip(group.fetch("[y, total]"), (0, 1), strict=True):
        np.testing.assert_array_equal(array[0], [[own] * 3])  # of a global array its own part
        np.testing.assert_array_equal(array[1], [1] * 3)


@long
def test_values_are_sent_as_they_are(group):
    offset, large = 3, np.arange(700_000)
    group.send(pair={1: (2, jnp.ones(2, jnp.bfloat16))}, shift=lambda x: x + offset, large=large)
    assert group.fetch("[type(pair[1]).__name__, str(pair[1][1].dtype)]") == [["tuple", "bfloat16"]] * 2
    assert group.fetch("[shift(worker), int(large[-1])]") == [[3, 699_999], [4, 699_999]]


# Like NVIDIA's, this driver of three GPUs reads the variable once in a process.
DRIVER = """
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
static int count = -1;
int cuInit(unsigned flags) {
    const char *chosen = getenv("CUDA_VISIBLE_DEVICES");
    if (count < 0) count = chosen ? (strlen(chosen) + 1) / 2 : 3;
    return count > 3 ? 101 : 0;
}
int cuDeviceGetCount(int *n) { *n = count; return 0; }
int cuDeviceGetPCIBusId(char *id, int size, int device) { snprintf(id, size, "bus%d", device); return 0; }
"""


@pytest.mark.skipif(not shutil.which("cc"), reason="the mock driver needs a C compiler")
def test_gpus_can_be_chosen_after_a_first_look(tmp_path, monkeypatch):
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", tmp_path / "libcuda.so.1"]
    subprocess.run(command, input=DRIVER, text=True, check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    with pytest.raises(ValueError, match="the 3 GPUs of this machine cannot be divided"):
        notebook.start(2, gpus=True)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert _gpus.visible_gpus() == ["bus0", "bus1"]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    with pytest.raises(ValueError, match="driver fails with CUDA error 101"):
        _gpus.visible_gpus()


def test_fetched_values_round_trip():
    value = {"a": [1, 2.5, None, "é", True], "b": {"c": np.float32(0.1), "d": jnp.ones((2, 0), jnp.int8)}}
    found = decode(encode(value))
    assert found["a"] == value["a"] and found["b"]["c"] == np.float32(0.1)
    assert found["b"]["d"].shape == (2, 0) and found["b"]["d"].dtype == np.int8
    assert type(found["b"]["d"]) is np.ndarray
    with pytest.raises(TypeError, match="key_data"):
        encode(jax.random.key(1))
    assert jax.devices()[0].platform == "cpu"


def test_engines_divide_the_gpus_that_they_have_in_common():
    def ids(*engines):
        places = [_engines._Place(host, "", 0, tuple(gpus)) for host, gpus in engines]
        return [x.get("JAX_LOCAL_DEVICE_IDS") for x in _engines._environments(places)]

    assert ids(("a", "wxyz"), ("a", "wxyz"), ("b", "wx"), ("c", "")) == ["0,1", "2,3", "0,1", None]
    assert ids(("a", "w"), ("a", "x")) == ["0", "0"]  # bound by the scheduler
    with pytest.raises(ValueError, match="the 3 GPUs of a cannot be divided among 2 workers"):
        ids(("a", "xyz"), ("a", "xyz"))


@long
def test_an_exception_is_shown_with_its_worker_and_line_and_all_continue(group):
    with pytest.raises(CellError) as caught:
        group.run("kept = worker\nif worker == 1:\n    1 / 0")
    text = str(caught.value)
    assert text.startswith("worker 1 raised:\nTraceback") and "line 3, in <module>\n    1 / 0" in text
    assert text.endswith("ZeroDivisionError: division by zero") and "_cell_worker" not in text
    assert group.fetch("kept") == [0, 1]
    with pytest.raises(CellError, match=r"^workers 0, 1 raised:\n(.|\n)*SyntaxError"):
        group.run("x = = 1")
    with pytest.raises(CellError, match="SystemExit"):
        group.run("raise SystemExit(3)")
    with pytest.raises(CellError, match="cannot pickle"):
        group.fetch("(x for x in ())")
    assert "".join(caught.value._render_traceback_()) == text.replace("\n", "")


@long
def test_a_cell_that_takes_too_long_is_interrupted(group, capsys):
    begin = time.monotonic()
    with pytest.raises(CellError, match=r"workers 0, 1 did not finish within 1 s(.|\n)*the workers run on"):
        group.run("import time\nbefore = 5\nprint('here')\ntime.sleep(600)", 1)
    assert time.monotonic() - begin < 60
    assert printed(capsys) == ["[0] here", "[1] here"]
    assert group.fetch("before") == [5, 5]  # and not what the interrupted cell answered


@long
def test_who_waits_in_a_collective_for_one_that_raised_is_ended(start):
    group = start(grace_secs=1.0)
    group.run("from jax.experimental import multihost_utils as mh", setup=True)
    with pytest.raises(CellError) as caught:
        group.run("if worker == 1:\n    raise ValueError('bad batch')\nmh.process_allgather(np.zeros(3))")
    text = str(caught.value)
    assert text.startswith("worker 1 raised:") and "ValueError: bad batch" in text
    assert "worker 0 did not finish within 1 s after that" in text and "all workers were ended" in text
    with pytest.raises(ValueError, match=r"no longer running: they were ended.*Start new ones"):
        group.run("1")
    group.restart()
    assert group.fetch("int(mh.process_allgather(np.array(worker)).sum())") == [1, 1]


@long
def test_a_worker_that_dies_ends_all_and_start_makes_new_ones(capsys):
    try:
        group = notebook.start(2, loopback=True)
        assert "2 workers on plain loopback" in capsys.readouterr().out
        with pytest.raises(CellError, match=r"\nworker 1 failed with exit code 7, which ended all\. Start"):
            # Who dies ends all: the other one has time to tell of its exception first.
            group.run(
                "import os, time\nif worker == 1:\n    time.sleep(2)\n    os._exit(7)\nelse:\n    1 / 0"
            )
        with pytest.raises(ValueError, match="worker 1 failed with exit code 7"):
            group.fetch("1")
    finally:
        group.close()


@long
def test_the_magic_runs_in_the_workers_that_were_started(group, monkeypatch):
    magics = {}

    class Shell:
        def register_magic_function(self, function, magic_kind, magic_name):
            magics[magic_kind, magic_name] = function

    notebook.load_ipython_extension(Shell())
    magic = magics["cell", "workers"]
    monkeypatch.setattr(notebook, "_running", None)
    with pytest.raises(ValueError, match="no workers are running"):
        magic("", "z = 1")
    monkeypatch.setattr(notebook, "_running", group)
    magic("", "z = worker + 1\n")
    assert group.fetch("z") == [1, 2]
    with pytest.raises(CellError, match=r"did not finish within 0\.5 s"):
        magic("0.5", "import time\ntime.sleep(600)")


@pytest.mark.parametrize("has_accelerators", [False, True])
def test_only_workers_on_cpus_keep_their_heap(has_accelerators, monkeypatch):
    kept = []
    monkeypatch.setattr(os, "dup2", lambda *unused: None)
    monkeypatch.setattr(_cell_worker, "has_accelerators", lambda: has_accelerators)
    monkeypatch.setattr(_cell_worker, "keep_heap", lambda: kept.append(True))
    monkeypatch.setattr(sys, "argv", ["worker", "--start-timeout", "0"])  # which ends it before it joins
    with pytest.raises(SystemExit, match="start-timeout"):
        _cell_worker.main()
    assert bool(kept) != has_accelerators
