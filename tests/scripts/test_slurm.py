"""What the Slurm jobs would run on eight GPUs, and after each exit code. test_launchers.py runs them under a real Slurm."""

import subprocess
import sys

import pytest

from scape_gasloc import config as settings
from scape_gasloc._files import place, write_atomically
from scape_gasloc.commands import pretrain
from scape_gasloc.config._tuned_defaults import scaled_schedule
from tests import s3_server
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT, environment

JOBS = sorted((ROOT / "scripts" / "slurm").glob("*.sbatch"))
RECORDERS = {
    "srun": 'printf "%s\\n" "$XLA_FLAGS" "$@" > "$TOLD/srun"; exit "$EXIT"',
    "scontrol": 'echo scontrol "$@" >> "$TOLD/scontrol"',
}


def told(file, tmp_path, *arguments, code=0, **variables):
    """Options of srun, arguments of pretrain.py and XLA_FLAGS, if srun ends with `code`."""
    (tmp_path / "bin").mkdir(exist_ok=True)
    for name, line in RECORDERS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    known = environment()
    known |= {"PATH": f"{tmp_path}/bin:{known['PATH']}", "CODE": str(ROOT), "PYTHON": sys.executable}
    known |= {"OUT": f"{tmp_path}/out", "SLURM_JOB_ID": "4711", "SLURM_NNODES": "8"}
    known |= {"TOLD": str(tmp_path), "EXIT": str(code), **variables}
    done = subprocess.run(
        ["bash", file, *arguments], cwd=tmp_path, env=known, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout + done.stderr) == (code, "")
    flags, *words = (tmp_path / "srun").read_text().splitlines()
    first = words.index(sys.executable)
    assert words[first + 1] == str(ROOT / "scripts" / "pretrain.py")
    return dict(word.removeprefix("--").split("=", 1) for word in words[:first]), words[first + 2 :], flags


def test_slurm_scripts_exist():
    assert [file.stem for file in JOBS] == ["gasloc551m", "llama500m"]


@pytest.mark.parametrize("file", JOBS, ids=lambda file: file.stem)
def test_a_job_trains_its_preset_on_eight_gpus(file, tmp_path):
    options, arguments, _ = told(
        file, tmp_path, "--run.steps", "7", DATA="data/mine", SLURM_CPUS_PER_TASK="72"
    )
    config, resumed = pretrain.parse(arguments)
    expected = settings.update(
        settings.preset(file.stem),
        {"data.source": "data/mine", "run.steps": 7, "log.every": config.log.every, "mesh.platform": "gpu"},
    )
    expected = settings.update(expected, scaled_schedule(expected, settings.preset(file.stem), ()))
    assert config == expected and resumed is None
    assert config.mesh.devices == 8 and "%t" in options["output"]
    assert options["cpus-per-task"] == "72"  # srun takes one where nothing is said
    assert not (tmp_path / "scontrol").exists()


def test_a_job_that_ran_out_of_time_is_queued_again_and_continues(tmp_path):
    _, arguments, _ = told(JOBS[0], tmp_path, code=143)
    assert arguments[0] == "--config"
    assert (tmp_path / "scontrol").read_text() == "scontrol requeue 4711\n"
    saved = tmp_path / "out" / "4711" / "runs" / "gasloc551m-1" / "checkpoints" / "300"
    saved.mkdir(parents=True)
    assert told(JOBS[0], tmp_path)[1] == ["--resume", "--mesh.platform", "gpu"]
    assert (
        told(JOBS[0], tmp_path, SLURM_JOB_ID="4712")[1] == arguments
    )  # another job does not take this run up


def goes_on_once_it_has_begun(folder, tmp_path):
    again = {"SLURM_RESTART_COUNT": "1"}
    assert told(JOBS[0], tmp_path, "--run.folder", str(folder), **again)[1][0] == "--config"
    write_atomically(folder / "config.json", b"{}")
    assert told(JOBS[0], tmp_path, "--run.folder", str(folder))[1][0] == "--config"
    for flag in (["--run.folder", str(folder)], [f"--run.folder={folder}"]):
        assert told(JOBS[0], tmp_path, *flag, **again)[1][:2] == ["--resume", str(folder)]


def test_a_job_continues_in_the_folder_that_it_was_given(tmp_path):
    goes_on_once_it_has_begun(tmp_path / "my run", tmp_path)


@long
@pytest.mark.skipif(s3_server.PROGRAM is None, reason=s3_server.MISSING)
def test_a_job_continues_in_a_bucket(tmp_path, tmp_path_factory, monkeypatch):
    with s3_server.Server(tmp_path_factory.mktemp("s3")) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        goes_on_once_it_has_begun(place(f"s3://{s3_server.BUCKET}/my run"), tmp_path)


@pytest.mark.parametrize(
    ("code", "stalls", "again"),
    [(75, 0, True), (137, 9, True), (75, 10, False), (143, 10, False), (2, 0, False), (130, 0, False)],
)
def test_a_job_is_queued_again_ten_times_without_a_new_checkpoint(tmp_path, code, stalls, again):
    told(JOBS[0], tmp_path, code=0)
    next(tmp_path.rglob(".first_checkpoint")).with_name(".stalls").write_text("75\n" * stalls)
    told(JOBS[0], tmp_path, code=code, SLURM_RESTART_COUNT="30")
    assert (tmp_path / "scontrol").exists() == again


@pytest.mark.parametrize("branch", [False, True])
def test_a_requeued_job_does_not_rewind_or_branch_again(tmp_path, branch):
    run = tmp_path / ("new" if branch else "run")
    flags = ["--resume", f"{tmp_path}/run/checkpoints/4", *["--run.folder", str(run)] * branch]
    assert told(JOBS[0], tmp_path, *flags)[1][-len(flags) :] == flags
    (run / "checkpoints/6").mkdir(parents=True)
    (run / "config.json").touch()
    assert told(JOBS[0], tmp_path, *flags)[1][-2:] == ["--resume", str(run)]


@long
def test_xla_knows_the_flags(tmp_path):
    """It aborts the process at one that it does not know."""
    flags = {told(file, tmp_path)[2] for file in JOBS}
    assert len(flags) == 1 and "latency_hiding" in next(iter(flags))
    subprocess.run(
        [sys.executable, "-c", "import jax; jax.devices()"],
        env=environment() | {"XLA_FLAGS": flags.pop()},
        check=True,
        timeout=60,
    )
