"""The table of planted faults fits the code, and its command counts only tests that fail because of a fault."""

import ast
import shutil
import subprocess
import sys

import psutil
import pytest

from tests.faults import FAULTS, ROOT

TESTS = """import pathlib, subprocess, sys, time, pytest, product
def test_quick(): subprocess.run([sys.executable, "-c", "import product; assert product.x != 1"], cwd="/", check=True)
@pytest.mark.long
def test_long(): assert product.x != 2
def test_broken(): assert False
def test_hang():
    pathlib.Path(PID).write_text(str(subprocess.Popen(["sleep", "99"], start_new_session=True).pid))
    time.sleep(99)
"""


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_fits_the_code_and_names_tests_that_exist(name):
    fault = FAULTS[name]
    assert fault.keys() - {"commit"} == {"symptom", "silent", "file", "old", "new", "tests"}
    text = (ROOT / fault["file"]).read_text()
    assert text.count(fault["old"]) == 1
    assert ast.dump(ast.parse(text.replace(fault["old"], fault["new"]))) != ast.dump(ast.parse(text))
    for file, _, function in (test.partition("::") for test in fault["tests"]):
        assert (f"def {function}(" if function else "def test_") in (ROOT / file).read_text()


@pytest.mark.long
def test_the_command_tells_the_tier_and_counts_no_other_failure(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    rows = [("1", "quick"), ("2", "long"), ("undefined", "quick"), ("3", "broken"), ("4", "hang")]
    row = '[{0}]\nsilent=true\nfile="product.py"\nold="0"\nnew="{0}"\ntests=["test_it.py::test_{1}"]\n'
    (tmp_path / "tests").mkdir()
    for name in ("__init__.py", "compile_cache.py", "faults.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests")
    (tmp_path / "tests/faults.toml").write_text("".join(row.format(*x) for x in rows))
    (tmp_path / "product.py").write_text("x = 0")
    (tmp_path / "test_it.py").write_text(TESTS.replace("PID", repr(str(tmp_path / "pid"))))
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    command = [sys.executable, "-m", "tests.faults", "--limit-secs=10"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    tiers = [line.split(" | ")[2] for line in done.stdout.splitlines()[2:]]
    assert (done.returncode, tiers) == (1, ["quick", "long", "missed", "missed", "missed"]), done
    pid = int((tmp_path / "pid").read_text())
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == "zombie"
