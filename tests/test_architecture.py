"""CONTRIBUTING.md has a recipe for a new method, which works."""

import inspect
import shutil
import subprocess
import sys
from pathlib import Path

import jax
import pytest

from scape_gasloc.config import OptimizerConfig, dotted
from scape_jax.methods import METHODS
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import environment

ROOT = Path(__file__).resolve().parents[1]
LION, TABLE = "scape_jax/_baselines/distributed_lion.py", "scape_jax/methods.py"


@long
def test_a_file_and_a_row_make_a_method(tmp_path):
    """A copy of the source gets Distributed Lion under another name, which trains and resumes with fewer workers."""
    for package in ("scape_jax", "scape_gasloc"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    new = (ROOT / LION).read_text().replace("distributed_lion", "cat").replace("DistributedLion", "Cat")
    (tmp_path / "scape_jax" / "_baselines" / "cat.py").write_text(new)
    with (tmp_path / TABLE).open("a") as file:
        file.write('from scape_jax._baselines import cat\nMETHODS["cat"] = cat.DISTRIBUTED_LION\n')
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


@pytest.mark.parametrize("name", METHODS)
def test_a_record_names_the_trainers_settings_that_its_method_has(name):
    """A setting that the record lacked would be ignored, and its method's default would stand in for it."""
    method = METHODS[name]
    offered = {*dotted(OptimizerConfig()), "axis_name", "weight_decay_mask", "density_warmup_steps"}
    assert set(filter(method.takes, offered)) == offered & set(inspect.signature(method.build).parameters)
    params, density = {"w": jax.ShapeDtypeStruct((256, 128), "float32")}, {"density": method.density}
    built = method.build(1e-3).wire(params, num_workers=4)
    assert built == method.sent_bytes(params, 4, None, **density if method.takes("density") else {})
