"""The batch scripts as they are, and the commands of docs/cluster.md, under a real Slurm and Open MPI on two nodes."""

import json
import os
import re
import shlex
import signal
import sys

import pytest

from scape_gasloc.report import metrics
from tests.helpers import long
from tests.scape_gasloc.distributed.cluster import running, until
from tests.scape_gasloc.runs_for_tests import ROOT, write_corpus
from tests.scripts.test_reproduce import TINY

pytestmark = long

SMALL = (
    "--model.vocab_size 61 --model.n_layers 1 --eval.every 0 --eval.final_batches 1 --log.tensorboard False"
).split()
SCAPE = "--optimizer.block_size 64 --optimizer.dense norm attention up gate".split()
ROUNDS = "--optimizer.name adamw --mesh.data 1 --outer.name gasloc".split()


@pytest.fixture(scope="module")
def shared_cluster():
    with running() as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    yield shared_cluster
    shared_cluster.run("scancel", "--user=root")


@pytest.fixture
def project(tmp_path):
    """A user's copy of the repository, with a text."""
    folder = tmp_path / "[2026] my*thesis 100%j"
    (folder / "text").mkdir(parents=True)
    (folder / "scripts").symlink_to(ROOT / "scripts")
    write_corpus(folder / "text", tokens=4000)
    return folder


class Job:
    """One of scripts/slurm, with the model tiny."""

    def __init__(self, cluster, project, name, *arguments):
        self.cluster, self.project = cluster, project
        command = ["sbatch", "--parsable", "--nodes=2", f"scripts/slurm/{name}.sbatch", *SMALL, *arguments]
        variables = {"PYTHON": sys.executable, "DATA": "text", "CONFIG": "tiny", "PLATFORM": "cpu"}
        self.number = cluster.run(*command, cwd=project, **variables)
        self.folder = project / "runs" / "slurm" / self.number
        self.run = self.folder / "runs" / "tiny-1"

    def logs(self):
        return "\n".join(
            f"{log.name}:\n{log.read_text()[-6000:]}" for log in sorted(self.project.rglob("*.log"))
        )

    def state(self):
        found = self.cluster.job(self.number)
        return found["JobState"], int(found["Restarts"])

    def wait_for(self, condition):
        until(lambda: condition() or self.state()[0] in ("FAILED", "COMPLETED"), self.logs)
        assert condition(), f"{self.state()}\n{self.logs()}"

    def has_passed(self, step):
        return any(record["step"] > step for record in metrics.read(self.run))

    def checkpoints(self):
        return sorted(int(path.name) for path in self.run.glob("checkpoints/*") if path.name.isdecimal())

    def steps_logged(self):
        return [record["step"] for record in metrics.read(self.run) if "loss" in record]


def test_the_nodes_are_two_hosts(cluster):
    assert len(set(cluster.run("srun", "--nodes=2", "cat", "/proc/sys/kernel/random/boot_id").split())) == 2


def test_scape_saves_before_the_time_limit_and_continues(cluster, project):
    job = Job(cluster, project, "llama500m", *SCAPE, "--run.steps", "1000000", "--checkpoint.every", "0")
    job.wait_for(lambda: job.has_passed(0))
    cluster.run("scontrol", "update", f"JobId={job.number}", "TimeLimit=2")  # --signal is due
    job.wait_for(lambda: job.state() == ("RUNNING", 1))
    (saved,) = job.checkpoints()
    job.wait_for(lambda: job.has_passed(saved))
    cluster.run("scancel", job.number)
    job.wait_for(lambda: job.state()[0] == "CANCELLED")
    assert job.checkpoints()[-1] > saved, job.logs()
    assert [path.name for path in job.run.parent.glob("tiny*")] == ["tiny-1"]
    first, second = ((job.folder / f"task-{task}.log").read_text() for task in (0, 1))
    assert "waiting for 2 processes at node1:" in first and "(by Slurm)" in first
    assert "mean loss" not in second and "Traceback" not in first + second
    assert json.loads((job.run / "config.json").read_text())["mesh"]["data"] == 2


def test_gasloc_continues_after_a_task_is_killed(cluster, project):
    steps = "--outer.local_steps 10 --run.steps 3000 --checkpoint.every 200 --log.every 10".split()
    job = Job(cluster, project, "gasloc551m", *ROUNDS, *steps, "--run.folder", "my run")
    job.run = job.folder / "my run"
    job.wait_for(job.checkpoints)
    on_node = ["sh", ROOT / "tests/scape_gasloc/distributed/cluster.sh", cluster.folder, "node2"]
    listed = cluster.run(*on_node, f"scontrol listpids {job.number}.0")
    (pid,) = re.findall(r"^(\d+) +\d+ +0 +0 +1\b", listed, re.MULTILINE)
    cluster.run("sh", "-c", f"kill -KILL {pid}")
    job.wait_for(lambda: job.state() == ("COMPLETED", 1))
    assert "process 1 (node2 " in (job.folder / "task-0.log").read_text()
    assert "task 1: Killed" in (project / f"gasloc551m-{job.number}.log").read_text()
    assert job.steps_logged() == list(range(10, 3001, 10))


def test_two_commands_give_a_papers_table(cluster, project):
    flags = "--config gasloc134m --rows gasloc-1peer adamw --workers 2 --run.steps 3000 --checkpoint.every 0 --slurm"
    table = project / "runs" / "gasloc134m"

    def start():
        return cluster.run("python", "scripts/reproduce.py", *flags.split(), *TINY, cwd=project)

    def wait_for(condition):
        until(condition, lambda: "\n".join(log.read_text()[-3000:] for log in project.rglob("*.log")), 300)

    first, second = re.findall(r"submitted as job (\d+)", start())
    cluster.run("scontrol", "hold", second)
    wait_for(lambda: metrics.read(table / "gasloc-1peer-w2"))
    cluster.run("scancel", first)
    wait_for(lambda: cluster.job(first)["JobState"] == "CANCELLED")
    logged, again = metrics.read(table / "gasloc-1peer-w2")[0], start()
    assert f"job {first} FAILED or was cancelled" in again and f"job {second} is pending" in again
    cluster.run("scontrol", "release", second)
    wait_for(lambda: not cluster.run("squeue", "--noheader"))
    assert start().count("finished with") == 2
    assert metrics.read(table / "gasloc-1peer-w2")[0] == logged  # with its time, so it was not trained again
    shown = cluster.run("scape-gasloc", "compare", *table.iterdir(), cwd=project)
    assert len(re.findall(r"-w2 +3000 ", shown)) == 2


def documented(launcher):
    """The page's command up to its configuration, for two nodes."""
    page = (ROOT / "docs" / "cluster.md").read_text().replace("\\\n", "")
    (line,) = re.findall(rf"^({launcher} .*) --config ", page, re.MULTILINE)
    return shlex.split(re.sub(r"(-n|--nodes) 8\b", r"\1 2", line))


@pytest.mark.parametrize(
    ("launcher", "options"), [("srun", ["--unbuffered"]), ("mpirun", ["--host", "node1,node2"])]
)
def test_ctrl_c_saves_and_the_log_is_plain(cluster, project, launcher, options):
    """A round outlasts the second that mpirun waits by default. With --unbuffered srun gives a terminal, as mpirun does."""
    program, *rest = documented(launcher)
    rounds = [*ROUNDS, "--mesh.worker", "2", "--outer.local_steps", "1000", "--data.global_batch", "32"]
    settings = ["--config", "tiny", *SMALL, *rounds, "--run.steps", "3000000", "--checkpoint.every", "0"]
    log, run = project / "log", project / "run"
    with log.open("w") as output:
        command = [program, *options, *rest, *settings, "--data.source", "text", "--run.folder", "run"]
        process = cluster.start(*command, cwd=project, output=output)
    try:
        until(lambda: metrics.read(run) or process.poll() is not None, log.read_text)
        assert process.poll() is None, log.read_text()
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
        process.wait(150)
    assert [path for path in run.glob("checkpoints/*") if path.name.isdecimal()], log.read_text()
    assert "mean loss" in log.read_text() and "\x1b" not in log.read_text()


def test_mpirun_on_one_node_needs_no_address(cluster, project):
    settings = [*SMALL, *"--config tiny --optimizer.name adamw --mesh.data 2 --data.source text".split()]
    output = cluster.run(
        "mpirun", "--oversubscribe", "-n", "2", "python", "scripts/pretrain.py", *settings, cwd=project
    )
    assert "(by Open MPI)" in output and "Summary" in output and "\x1b" not in output
