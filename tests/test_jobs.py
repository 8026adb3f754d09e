"""The jobs of `make test-all`, and their runner on a small project."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import jobs

ROOT = Path(__file__).resolve().parents[1]
CASES = """
import os, pathlib, signal, time, pytest
def test_fails(): assert False
def test_interrupts_once():
    if not (seen := pathlib.Path(".seen")).exists():
        seen.touch()
        os.kill(int(os.environ["RUNNER"]), signal.SIGTERM)
        time.sleep(60)
def test_skips(): pytest.skip("no card")
def test_passes(): pass
"""


def test_every_file_is_in_one_suite_and_every_target_exists(monkeypatch):
    monkeypatch.chdir(ROOT)
    words = [x for arguments, part in jobs.list_jobs().values() if part.startswith("1/") for x in arguments]
    files = [name for x in words if x.startswith("TESTS=") for name in x.removeprefix("TESTS=").split()]
    assert sorted(map(Path, files)) == sorted(Path("tests").rglob("test_*.py"))
    assert {x for x in words if "=" not in x} <= set(
        re.findall(r"(?m)^([\w-]+):", Path("Makefile").read_text())
    )


def test_the_workflow_installs_the_documented_packages():
    command = re.search(r"--no-install-recommends .*", (ROOT / "CONTRIBUTING.md").read_text())[0]
    assert command in (ROOT / ".github/workflows/test-all.yml").read_text()


@pytest.mark.long
def test_a_run_goes_on_after_failures_and_resumes_on_the_same_tree(tmp_path):
    (tmp_path / "tests/common").mkdir(parents=True)
    for name in ("__init__.py", "jobs.py", "job_plugin.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests")
    (tmp_path / "tests/common/test_cases.py").write_text(CASES)
    (tmp_path / ".gitignore").write_text(".*\n__pycache__\n")
    rules = f"test:\n\t{sys.executable} -m pytest -n1 $(PYTEST_FLAGS) $(TESTS)\ntest-oldest:\n\tfalse\n.DEFAULT:\n\ttrue\n"
    (tmp_path / "Makefile").write_text(rules)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)

    def run(*arguments):
        command = ["sh", "-c", 'RUNNER=$$ exec "$@"', "sh", sys.executable, "-m", "tests.jobs", *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True
        )
        return done.returncode, re.findall(r"of \d+: (\S+),", done.stdout), re.sub(" +", " ", done.stdout)

    assert run()[:2] == (1, ["kernels-1", "kernels-2"])
    code, started, said = run()
    assert (code, started[0], started[-1]) == (1, "kernels-2", "torch")
    assert (
        re.search(r"kernels-1 \| 0 \| 1 \| 1 \| \S+ \| 1: no card", said) and "kernels-2 | 2 | 0 | 0" in said
    )
    assert re.findall(r"FAILED in (\S+):", said) == ["kernels-1", "oldest"]
    assert run()[:2] == (1, ["oldest"])  # which failed before any test
    assert run("newest")[:2] == (0, ["newest"])
    (tmp_path / "new.py").touch()
    assert "NOT RUN newest" in run("--table")[2]
