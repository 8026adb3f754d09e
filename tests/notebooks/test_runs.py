"""The notebooks run from top to bottom, and `multi_host` also on the clusters of the manual's recipes."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.helpers import long
from tests.scape_gasloc.distributed import cluster as slurm
from tests.scape_gasloc.runs_for_tests import ROOT, environment

pytest.importorskip("nbclient", reason="make test-notebooks runs these")
pytestmark = long
EXECUTE = [sys.executable, str(Path(__file__).with_name("execute.py"))]
SHORT = [*EXECUTE, str(ROOT / "notebooks/multi_host.ipynb"), "LENGTH = 800,", "LENGTH = 32,"]
ATTACHED = shlex.join([*SHORT, 'notebook.start(4, bandwidth="100mbit")', "notebook.attach(4)"])
SLURM, SSH = re.findall(r"(?s)```sh\n(.*?)```", (ROOT / "docs/notebooks.md").read_text())


def run(command, folder):
    (folder := folder / "notebooks").mkdir()
    done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout


def losses(output):
    found = [float(x) for x in re.findall(r"(?:: loss|after it|step 20 +validation loss) ([\d.]+)", output)]
    assert len(found) == 5, output[-4000:]
    return found


@pytest.fixture(scope="module")
def local_losses(tmp_path_factory):
    return losses(run(SHORT, tmp_path_factory.mktemp("local")))


@pytest.fixture
def cluster(tmp_path):
    with slurm.running() as cluster:
        cluster.environment["HOME"] = str(tmp_path)
        yield cluster


def check(cluster, folder, command, hosts, local_losses):
    with (folder / "log").open("w") as log:  # a pipe would stay open in the background processes
        cluster.start(*command, cwd=folder, output=log).wait(600)
    output = (folder / "log").read_text()
    np.testing.assert_allclose(losses(output), local_losses, atol=2e-3)
    assert f"4 workers on {hosts}, each with 1 x cpu" in output and "worker 1 raised on node1:" in output
    # Clients connect on loopback, engines on one address, and nobody else can read their keys.
    listeners = re.findall(r"LISTEN +\d+ +\d+ +(\S+):\d+ ", output)
    assert len(set(listeners)) == 2 and "127.0.0.1" in listeners and not {"0.0.0.0", "*"} & set(listeners)
    assert re.findall(r"(?m)^mode (\d+)", output) == ["700", "600", "600"]
    left = lambda: cluster.run("ps", "-eo", "args")  # noqa: E731
    slurm.until(lambda: not re.search("_cell_worker|_supervisor|ipengine|ipcontroller", left()), left, 60)


def in_place_of_jupyter(recipe):
    ports = "ss -ltnp | grep ipcontroller | grep -v salloc"  # whose own port its children inherit
    modes = 'stat -c "mode %a" $IPYTHONDIR $IPYTHONDIR/*/security/*.json'
    return recipe.replace("jupyter lab", f"{ATTACHED}; {ports}; {modes}")


@pytest.mark.parametrize("name", ["scape_from_scratch", "gasloc_and_stragglers"])
def test_a_notebook_runs(name, tmp_path):
    assert "loss" in run([*EXECUTE, ROOT / f"notebooks/{name}.ipynb"], tmp_path)


def test_the_recipe_for_slurm_gives_the_local_losses(cluster, tmp_path, local_losses):
    command = ["salloc", "--nodes", "2", "--ntasks-per-node", "2", "sh", "-c", in_place_of_jupyter(SLURM)]
    check(cluster, tmp_path, command, "node1, node2", local_losses)


@pytest.mark.skipif(not shutil.which("sshd"), reason="no sshd: CONTRIBUTING.md names the packages")
def test_the_recipe_for_ssh_gives_the_local_losses(cluster, tmp_path, local_losses):
    (tmp_path / "scape-gasloc").mkdir()
    (tmp_path / "scape-gasloc/.venv").symlink_to(sys.prefix)
    key, on = tmp_path / "key", ["sh", slurm.SCRIPT, cluster.folder]
    cluster.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    variables = " ".join(f'"{x}={y}"' for x, y in environment().items() if x.startswith(("JAX_", "PYTHON")))
    (tmp_path / "sshd").write_text(
        f"HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile none\nSetEnv HOME={tmp_path} {variables}\n"
        f'ForceCommand cd && eval "$SSH_ORIGINAL_COMMAND"\n'
    )
    for node in ("node1", "node2"):
        cluster.run(
            *on, node, f"mount -t tmpfs run /run && mkdir /run/sshd && $(which sshd) -f {tmp_path}/sshd"
        )
    ssh = f"ssh -i {key} -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null "
    recipe = SSH.replace("FIRST", "10.201.0.1").replace("SECOND", "10.201.0.2").replace("ssh ", ssh)
    command = [*on, "node1", f"cd {tmp_path}\n{in_place_of_jupyter(recipe)}"]
    check(cluster, tmp_path, command, "node1, node2", local_losses)
