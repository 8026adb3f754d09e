"""The jobs of `make test-all`, and their runner on a small project."""

import re
import sys
from pathlib import Path

import pytest

from tests import jobs

ROOT = Path(__file__).resolve().parents[1]
CASES = """
import pytest
def test_fails(): assert False
def test_skips(): pytest.skip("no card")
def test_passes(): pass
"""


def test_every_file_is_in_a_job_and_every_target_exists(monkeypatch):
    monkeypatch.chdir(ROOT)
    words = [x for _, arguments in jobs.calls(jobs.JOBS) for x in arguments]
    files = [name for x in words if x.startswith("TESTS=") for name in x.removeprefix("TESTS=").split()]
    left = set(Path("tests").rglob("test_*.py")) - set(map(Path, files))
    assert len(files) == len(set(files)) and {path.parent.name for path in left} == {"gpu_stub", "notebooks"}
    makefile = Path("Makefile").read_text()
    assert {x for x in words if "=" not in x} <= set(re.findall(r"(?m)^([\w-]+):", makefile))
    for file, function in re.findall(r"(tests/[\w/]+\.py)(?:::(\w+))?", makefile):
        assert f"def {function}" in Path(file).read_text(), (file, function)


def test_the_jobs_of_earlier_versions_can_be_named():
    names = ["swarm-*", "scape-6", "compile-memory", "next-2", "next-stub-?", "newest"]
    assert [jobs.select(x) for x in names] == [
        [x] for x in "swarm scape compile next next-stub newest".split()
    ]


def test_the_workflow_installs_the_documented_packages():
    command = re.search(r"--no-install-recommends .*", (ROOT / "CONTRIBUTING.md").read_text())[0]
    assert command in (ROOT / ".github/workflows/test-all.yml").read_text()


@pytest.mark.long
def test_a_run_goes_on_after_failures_and_keeps_its_results(tmp_path, monkeypatch, capfd):
    for file, text in (("common/test_a.py", CASES), ("scape_jax/test_b.py", "def test_passes(): pass")):
        (tmp_path / "tests" / file).parent.mkdir(parents=True)
        (tmp_path / "tests" / file).write_text(text)
    rules = (
        f"test:\n\t{sys.executable} -m pytest --rootdir . $(PYTEST_FLAGS) $(TESTS)\ntest-oldest:\n\tfalse\n"
    )
    (tmp_path / "Makefile").write_text(f"{rules}.DEFAULT:\n\ttrue\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MAKEFLAGS", raising=False)

    def run(*arguments):
        return jobs.main(arguments), re.sub(" +", " ", capfd.readouterr().out)

    code, said = run("kernels", "scape", "oldest", "torch")
    assert code == 1 and re.findall(r"FAILED in (\S+):", said) == ["kernels", "oldest"]
    assert re.search(r"kernels \| 1 \| 1 \| 1 \|.*1: no card", said) and "scape | 1 | 0 | 0" in said
    assert re.search(r"torch \| 0 \| 0 \| 1 \|.*no test ran", said)
    assert run("scape")[0] == 0
    code, said = run("--table")
    assert code == 1 and "NOT RUN next" in said and "FAILED in kernels" in said and "Running" not in said
