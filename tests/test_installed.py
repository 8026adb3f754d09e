"""The wheel in a new environment, beside a project whose folders have the names of ours."""

import os
import re
import shutil
import site
import subprocess
import sys
import venv
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import write_corpus
from tests.test_project import PACKAGES, ROOT, tracked_files
from tests.test_readme import PAGES

pytestmark = long

MINE = {
    "models/mine.py": "layers = 3",
    "training/config.py": "epochs = 2",
    "scripts/base_train.py": (
        "import models.mine, training.config\n"
        "import scape_gasloc.config, scape_gasloc.models, scape_jax\n"
        "print(models.mine.layers, training.config.epochs, scape_gasloc.config.Config().run.steps > 0)"
    ),
}


PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "-q"]


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("clone")
    for path in tracked_files():
        (folder / path.parent).mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / path, folder / path)
    (folder / "scape_gasloc/models").symlink_to((ROOT / "scape_gasloc/models").readlink())
    return folder


@pytest.fixture(scope="module")
def wheels(clone: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Builds both distributions, and returns their wheels by name."""
    built = tmp_path_factory.mktemp("wheels")
    build = [*PIP, "wheel", "--no-deps", "--no-build-isolation", "-w", built]
    subprocess.run([*build, clone, clone / "libraries"], check=True)
    return {path.name.partition("-")[0]: path for path in built.iterdir()}


@pytest.fixture(scope="module")
def installed(wheels, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., str]:
    return install(tmp_path_factory.mktemp("new"), wheels["scape_gasloc"])


def install(new: Path, *wheels: Path) -> Callable[..., str]:
    """Makes an environment, and returns a function that runs one of its programs in a folder and returns the output."""
    venv.create(new)
    python = new / "bin" / "python"
    packages = next(new.glob("lib/python*/site-packages"))
    # Dependencies come from here. Editable packages do not, since Python reads no .pth files of such a folder.
    (packages / "dependencies.pth").write_text(site.getsitepackages()[0])
    subprocess.run(
        [*PIP, "--python", python, "install", "--no-deps", "--no-index", "--no-compile", *wheels], check=True
    )

    def run(folder: Path, program: str, *arguments: str, code: int = 0) -> str:
        variables = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
        variables["PATH"] = f"{new / 'bin'}{os.pathsep}{os.environ['PATH']}"
        done = subprocess.run(
            [new / "bin" / program, *arguments],
            cwd=folder,
            env=variables,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize("regular", [False, True], ids=["without __init__.py", "with __init__.py"])
def test_folders_of_a_project_are_its_own(installed: Callable[..., str], tmp_path: Path, regular: bool):
    for name, text in MINE.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
        if regular:
            (tmp_path / name).with_name("__init__.py").touch()
    assert installed(tmp_path, "python", "-m", "scripts.base_train") == "3 2 True\n"


def test_models_and_scripts_import_unless_shadowed(installed: Callable[..., str], tmp_path: Path):
    code = "import models, scape_gasloc.models; print(models.Decoder is scape_gasloc.models.Decoder)"
    assert installed(tmp_path, "python", "-c", code) == "True\n"
    assert "Predicts the time" in installed(tmp_path, "python", "-m", "scripts.plan", "--help")


def test_the_wheel_has_every_file_of_its_packages(wheels):
    with zipfile.ZipFile(wheels["scape_gasloc"]) as wheel:
        packed = {re.sub("^scape_gasloc/(_nested/|(?=models/))", "", name) for name in wheel.namelist()}
    assert {path.as_posix() for path in tracked_files() if path.parts[0] in PACKAGES} <= packed


MAIN = 'if __name__ == "__main__":'
# Each script is forked, as if Python had been started with it, after the imports that all of them need.
HELP = """
import os, runpy, sys, jax, optax, scape_gasloc.train
for script in sys.argv[1:]:
    if not os.fork():
        sys.argv, sys.path[0] = [script, "--help"], os.path.abspath(os.path.dirname(script))
        runpy.run_path(script, run_name="__main__")
        sys.exit()
    assert not os.wait()[1], script
"""


def test_the_manuals_scripts_and_all_benchmarks_start_in_the_clone(
    installed: Callable[..., str], clone: Path
):
    named = {x for page in PAGES for x in re.findall(r"python (scripts/[\w/]+\.py)", page.read_text())}
    named |= {
        str(path.relative_to(clone))
        for path in clone.glob("scripts/bench/[a-z]*.py")
        if MAIN in path.read_text()
    }
    assert installed(clone, "python", "-c", HELP, *sorted(named)).count("usage: ") == len(named) > 15
    # It makes the tables from docs/results, which no wheel has, by modules that it imports.
    installed(clone, "python", "scripts/bench/update_docs.py", "--check")


TINY = (
    "train", "--config", "tiny", "--mesh.data", "1", "--data.global_batch", "4", "--optimizer.name", "adamw",
    "--eval.batches", "1", "--run.steps", "4",
)  # fmt: skip


def test_the_command_trains_and_names_one_that_continues(installed: Callable[..., str], tmp_path: Path):
    (tmp_path / "models").mkdir()
    source = ("--data.source", str(write_corpus(tmp_path / "text")))
    folder = re.search(r"report: (\S+)/report\.html", installed(tmp_path, "scape-gasloc", *TINY, *source))[1]
    assert (tmp_path / folder / "checkpoints").is_dir()
    told = installed(tmp_path, "scape-gasloc", "train", "--config", "llama500m", "--mesh.data", "1", code=2)
    assert "scape-gasloc prepare --source TEXT" in told and "scripts/" not in told


def test_a_second_start_compiles_no_step(
    installed: Callable[..., str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """On the text that comes with Python."""
    monkeypatch.delenv("JAX_COMPILATION_CACHE_DIR")
    found = []
    for _ in range(2):
        folder = re.search(r"report: (\S+)/report\.html", installed(tmp_path, "scape-gasloc", *TINY))[1]
        found.append({path.name for path in (tmp_path / "runs" / ".compiled").glob("jit_worker_step*-cache")})
    assert found[0] == found[1] != set()
    assert "def " in installed(
        tmp_path, "scape-gasloc", "generate", folder, "--prompt", "def ", "--tokens", "3"
    )


def test_help_lists_the_commands(installed: Callable[..., str], tmp_path: Path):
    assert re.search(r"^  prepare +makes token files", installed(tmp_path, "scape-gasloc"), re.MULTILINE)
    told = installed(tmp_path, "python", "-m", "scape_gasloc", "trian", code=2)
    assert "no command 'trian'. Did you mean train?" in told
    assert "usage: scape-gasloc compare" in installed(tmp_path, "scape-gasloc", "compare", "--help")


def test_types_find_a_wrong_argument(installed: Callable[..., str], tmp_path: Path):
    """In a program of a user who checks it with mypy."""
    pytest.importorskip("mypy", reason="not here: make lint")
    (tmp_path / "mine.py").write_text(
        "import jax, scape_jax\n"
        "tx = scape_jax.scape(3e-4, densty=0.1)\n"
        "step = scape_jax.make_train_step(lambda params, batch: params, tx, jax.make_mesh((1,), 'd'), accumulate='2')\n"
    )
    told = installed(tmp_path, "python", "-m", "mypy", "mine.py", code=1)
    assert 'Unexpected keyword argument "densty" for "scape"' in told
    assert 'Argument "accumulate" to "make_train_step" has incompatible type "str"' in told


@pytest.mark.parametrize("removed", ["scape_gasloc", "scape_gasloc_libraries"])
def test_uninstalling_one_distribution_leaves_the_other_working(wheels, removed, tmp_path):
    run = install(tmp_path / "new", *wheels.values())
    locate = "import gasloc_jax, pallas_kernels.select, scape_jax; print(scape_jax.__file__)"
    assert "site-packages/scape_jax/" in run(tmp_path, "python", "-c", locate)
    subprocess.run([*PIP, "--python", tmp_path / "new", "uninstall", "-y", removed], check=True)
    assert run(tmp_path, "python", "-c", locate).startswith(str(tmp_path))
    run(tmp_path, "python", str(ROOT / "tests" / "alone.py"), "--hide", "scape")


def test_libraries_import_from_a_target_folder(wheels, tmp_path):
    """Python reads no .pth file there."""
    wheel = wheels["scape_gasloc_libraries"]
    subprocess.run([*PIP, "install", "--no-deps", "--no-index", "--target", tmp_path, wheel], check=True)
    locate = "from scape_jax import compress; print(compress.__code__.co_filename)"
    assert install(tmp_path / "new", wheels["scape_gasloc"])(tmp_path, "python", "-c", locate).startswith(
        str(tmp_path / "scape_gasloc_libraries")
    )
