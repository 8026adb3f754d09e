"""Processes that are lost, stopped or told to end, as whole runs over loopback: all end within seconds, and go on later."""

import contextlib
import re
import resource
import shlex
import signal
import subprocess

import pytest

from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.config import update
from scripts.bench._chaos.group import sealed_steps
from scripts.bench._lib.processes import Group, last_step
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import command, environment, options, tiny, write_corpus

FILE_BYTES = 1 << 14  # less than a checkpoint's arrays, more than a run writes otherwise
SECS = 240.0  # two processes start and compile beside other tests
ROUNDS = {
    "outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 2, "mesh.data": 1, "optimizer.name": "adams",
    "run.steps": 4000, "checkpoint.every": 4, "run.folder": "run",
}  # fmt: skip
STEPS = {
    "mesh.data": 2, "optimizer.name": "adams", "run.steps": 4000, "checkpoint.every": 5, "run.folder": "run",
}  # fmt: skip
OVERLAP = {"optimizer.overlap": True, "schedule.warmup_fraction": 0.0}


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("corpus"), tokens=60_000)


class Run(Group):
    """Two processes that train as one, in a folder of their own."""

    def __init__(self, folder, *arguments):
        super().__init__(folder, arguments, 2, environment())
        self.folder = folder / "run"

    def wait(self, condition):
        self.wait_until(condition, SECS)

    def steps(self):
        return last_step(self.folder)


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(Run(tmp_path, *arguments))


@long
@pytest.mark.parametrize("more", [{}, OVERLAP], ids=["plain", "overlap"])
def test_the_others_end_when_one_is_killed_and_the_run_continues(corpus, start, more):
    """Process 0, whose end JAX's own service in the others does not survive either."""
    lost, run = 0, start(*options(update(tiny(corpus), STEPS | more)))
    run.wait(lambda: run.steps() >= 12)
    run.processes[lost].kill()
    other = 1 - lost
    assert run.processes[other].wait(20) == 75, run.output(other)
    told = run.output(other)
    assert f"error: process {lost} (" in told and "was lost" in told and "--resume" in told
    assert "Traceback" not in told
    saved = finished_steps(run.folder)[-1]
    again = start("--resume", "run", "--run.steps", str(saved + 4))
    assert again.codes(SECS) == [0, 0], again.output(0) + again.output(1)
    assert f"resuming from step {saved}" in again.output(0)
    assert again.steps() == saved + 4


@long
@pytest.mark.parametrize(
    "where",
    [
        {"log.every": 3, "checkpoint.every": 0},  # nobody waits for a line or an evaluation
        {"eval.every": 1, "eval.batches": 0, "checkpoint.every": 1, "checkpoint.keep": 100},
        OVERLAP | {"checkpoint.every": 0},
    ],
    ids=["in a step", "in an evaluation or a save", "overlap"],
)
def test_a_signal_to_one_process_ends_all_after_the_same_step(corpus, start, where):
    """Case 19 (a) and (c); half an average is not logged."""
    run = start(*options(update(tiny(corpus), STEPS | where)))
    run.wait(lambda: run.steps() >= 6)
    run.processes[1].send_signal(signal.SIGTERM)
    assert run.codes(60) == [143, 143], run.output(0) + run.output(1)
    saved, told = finished_steps(run.folder), run.output(0)
    assert f"saved step {saved[-1]}; to resume, in all 2 processes" in told
    assert saved == ([saved[-1]] if where["checkpoint.every"] == 0 else list(range(1, saved[-1] + 1)))
    assert len(set(re.findall(r"validation loss .* \((.*) tokens\)", told))) == int("eval.every" in where)


@long
def test_a_signal_while_the_first_step_is_compiled_ends_all_at_once(corpus, start, empty_cache):
    """Case 19 (b): there is nothing to save, and a compilation may take longer than a scheduler's grace time."""
    run = start(*options(update(tiny(corpus), STEPS)))
    run.wait(lambda: "compiling" in run.output(0))
    run.processes[1].send_signal(signal.SIGTERM)
    assert run.codes(10) == [143, 143] and "first step after" not in run.output(0)
    assert "nothing is lost by that" in run.output(0) and not finished_steps(run.folder)
    assert not any(
        line.startswith(("error:", "Traceback")) for i in range(2) for line in run.output(i).splitlines()
    )


@long
@pytest.mark.parametrize("full", [0, 1])
def test_a_full_disk_ends_all_and_leaves_the_checkpoints_whole(corpus, start, full):
    """Of either process; a limit on the size of its files stands for the disk."""
    # Equal arrays are process 0's to write; in rounds each process has its own.
    run = start(*options(update(tiny(corpus), (STEPS, ROUNDS)[full])))
    run.wait(lambda: len(sealed_steps(run.folder)) > 0)
    resource.prlimit(run.processes[full].pid, resource.RLIMIT_FSIZE, (FILE_BYTES, FILE_BYTES))
    codes = run.codes(60)
    told = run.output(full)
    assert codes == [74, 74], run.output(0) + run.output(1)
    last = told.splitlines()[-1]
    assert last.startswith("error: the run's folder") and "cannot be written" in last
    assert f"error: process {full}" in run.output(1 - full)
    saved = sealed_steps(run.folder)[-1]
    again = start("--resume", "run", "--run.steps", str(saved + 2))
    assert again.codes(SECS) == [0, 0], again.output(0) + again.output(1)
    assert f"resuming from step {saved}" in again.output(0)
    assert not list((run.folder / "checkpoints").glob("*tmp*")) and not (run.folder / "damaged").exists()


@long
def test_full_disk_during_logging_exits_with_74(corpus, start):
    run = start(*options(update(tiny(corpus), STEPS | {"checkpoint.every": 0})))
    run.wait(lambda: run.steps() >= 3)
    resource.prlimit(run.processes[0].pid, resource.RLIMIT_FSIZE, (2048, 2048))
    assert run.codes(60) == [74, 74], run.output(0) + run.output(1)


@long
def test_a_folder_that_vanishes_is_one_clear_error(corpus, start):
    run = start(*options(update(tiny(corpus), STEPS)))
    run.wait(lambda: len(sealed_steps(run.folder)) > 0)
    run.folder.rename(run.folder.with_name("elsewhere"))
    assert run.codes(60) == [74, 74], run.output(0) + run.output(1)
    assert "cannot be written: " in run.output(0) and "Traceback" not in run.output(0) + run.output(1)


@long
def test_a_process_that_stalls_is_named_and_ends_the_run(corpus, start):
    run = start(*options(update(tiny(corpus), ROUNDS | {"run.hang_secs": 2.0, "checkpoint.every": 0})))
    run.wait(lambda: run.steps() >= 140)  # of the last 50 rounds none was compiled
    run.processes[1].send_signal(signal.SIGSTOP)
    assert run.processes[0].wait(40) == 75, run.output(0)
    told = run.output(0)
    assert "error: no progress for" in told and "process 1 (" in told and "did not answer" in told
    assert "Thread 0x" in told  # all stacks
    run.processes[1].send_signal(signal.SIGCONT)
    assert run.processes[1].wait(20) == 75, run.output(1)


@long
def test_read_only_folder_is_handled(corpus, start, tmp_path):
    """A bind mount in a namespace of its own: a user's permissions mean nothing to root."""
    run = start(*options(update(tiny(corpus), STEPS | {"run.steps": 5})))
    assert run.codes(SECS) == [0, 0], run.output(0)
    mount = "mount --bind run run && mount -o remount,ro,bind run && exec "
    resume = shlex.join(command("--resume", "run", "--run.steps", "8"))
    found = subprocess.run(
        ["unshare", "-rm", "sh", "-c", mount + resume],
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
    )
    assert found.returncode == 74, found.stderr
    told = found.stderr.splitlines()[-1]
    assert "cannot be written: " in told and "The last checkpoint is that of step 5" in told
