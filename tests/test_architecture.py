"""CONTRIBUTING.md has a recipe for a new method, which works."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import environment

ROOT = Path(__file__).resolve().parents[1]
LION, TABLE = "scape_jax/_baselines/distributed_lion.py", "scape_gasloc/config/_optimizers.py"


@long
def test_a_file_an_export_and_a_row_make_a_method(tmp_path):
    """A copy of the source gets Distributed Lion under another name, which trains and resumes with fewer workers."""
    for package in ("scape_jax", "scape_gasloc"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    new = (ROOT / LION).read_text().replace("distributed_lion", "cat").replace("DistributedLion", "Cat")
    (tmp_path / "scape_jax" / "_baselines" / "cat.py").write_text(new)
    with (tmp_path / "scape_jax" / "__init__.py").open("a") as file:
        file.write("from scape_jax._baselines.cat import cat\n")
    row = 'OPTIMIZERS = {\n    "cat": Spec(scape_jax.cat, "a cat", 4, 28),'
    (tmp_path / TABLE).write_text((ROOT / TABLE).read_text().replace("OPTIMIZERS = {", row))
    for arguments in (
        "train --config tiny --optimizer.name cat --mesh.data 4 --run.steps 2 --data.cache data",
        "train --resume --mesh.data 2 --run.steps 4",
        "plan --config tiny --optimizer.name cat --workers 4 --bandwidth 100mbit",
    ):
        command = [sys.executable, "-m", "scape_gasloc", *arguments.split()]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=300
        )
        assert done.returncode == 0 and "cat" in done.stdout, done.stdout + done.stderr
