"""Runs over hosts that differ as real ones do: in boot id, name, home, clock, processor and what they see."""

import contextlib
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.config import update
from scripts.bench._lib import hosts as _hosts
from scripts.bench._lib.hosts import Host
from scripts.bench._lib.processes import Group, last_step, losses
from tests import test_readme
from tests.helpers import long, marked_long
from tests.scape_gasloc.runs_for_tests import BITS, ROOT, environment, options, tiny

pytestmark = pytest.mark.skipif(not _hosts.can_be_made(), reason=_hosts.NEEDS)

SECS = 600.0
STEPS = {"mesh.data": 2, "run.steps": 6, "checkpoint.every": 2, "run.compare_every": 2, "run.folder": "run"}
ADAMS = STEPS | {"optimizer.name": "adams"}
ROUNDS = STEPS | {"mesh.worker": 2, "mesh.data": 1, "optimizer.name": "adamw", "outer.local_steps": 2}


def needs(*programs):
    missing = [name for name in programs if shutil.which(name) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}; see CONTRIBUTING.md")


def two(folder, first=None, second=None):
    """Hosts that work in `folder`, with these further attributes."""
    return [
        Host(folder / f"host{i}", **{"shared": folder, **(own or {})})
        for i, own in enumerate((first, second))
    ]


def ended(folder, arguments, hosts, *, own_caches=False, **more):
    """The exit codes and the output of hosts. With `own_caches` each compiles its programs anew."""
    variables = {k: v for k, v in environment().items() if not (own_caches and re.match("JAX.*_CACHE_", k))}
    with Group(folder, tuple(arguments), hosts, variables, **more) as group:
        return group.codes(SECS), [group.output(index) for index in range(len(hosts))]


def trained(folder, arguments, hosts, **more):
    codes, told = ended(folder, arguments, hosts, **more)
    assert codes == [0] * len(hosts), "\n".join(told)
    return told


def at_start(folder, code):
    """Variables with which Python first runs this code."""
    (folder / "site").mkdir()
    (folder / "site" / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": f"{folder / 'site'}{os.pathsep}{ROOT}"}


def arguments_of(corpus, changes):
    return options(update(tiny(corpus), changes))


@long
def test_scape_trains_and_resumes_on_hosts_with_their_own_homes(corpus, tmp_path):
    """Each has the tokens in its home folder, and a cache of programs that the other one does not see."""
    hosts = [Host(tmp_path / f"host{index}") for index in range(2)]
    for host in hosts:
        shutil.copytree(corpus, host.home / "tokens")
    run = tmp_path / "[2026] run"
    at_home = [*arguments_of(corpus, STEPS | {"run.folder": str(run)}), "--data.source", "~/tokens"]
    trained(tmp_path, at_home, hosts, own_caches=True)
    expected = losses(run)
    assert len(expected) == 6 and list((hosts[0].home / "runs" / ".compiled").iterdir())
    shutil.rmtree(run / "checkpoints" / "6")
    (run / "summary.json").unlink()
    told = trained(tmp_path, ["--resume", str(run), "--data.source", "~/tokens"], hosts, own_caches=True)
    assert "resuming from step 4" in told[0]
    assert losses(run) == expected


# Each has another kind of state or of exchange. Other tests on hosts take AdamW, `compress`, `onebit`, FSDP and GASLoC.
METHODS = {
    "spice": ROUNDS | {"outer.name": "gasloc", "outer.payload_density": 0.25},
    "compress": STEPS | BITS,
    "sharded": STEPS | {"optimizer.sharded": True, "mesh.data": 4},
    "demo": STEPS | {"optimizer.name": "demo"},
    "diloco of islands": ROUNDS | {"outer.name": "diloco", "optimizer.name": "scape", "mesh.data": 2},
}


@pytest.mark.parametrize("name", marked_long(METHODS, *list(METHODS)[1:]))
def test_methods_train_and_resume_across_hosts(name, corpus, tmp_path):
    run = tmp_path / "run"
    trained(tmp_path, arguments_of(corpus, METHODS[name]), two(tmp_path))
    found = losses(run)
    assert found[6] < found[min(found)] and finished_steps(run) == [4, 6]
    shutil.rmtree(run / "checkpoints" / "6")
    (run / "summary.json").unlink()
    assert "resuming from step 4" in trained(tmp_path, ["--resume", "run"], two(tmp_path))[0]
    assert losses(run) == found


DOCUMENTED = {
    name: code
    for name, code in test_readme.SCRIPTS.items()
    if name.startswith(test_readme.GUIDES) and "Swarm(" not in code and "shared_mesh(" not in code
}
# The first script for each way to place arrays. test_readme.py runs all of them in one process.
FIRST_OF_A_KIND = {
    next(name for name, code in DOCUMENTED.items() if word in code)
    for word in ("value_and_grad(", "with_gossip(", "make_round(", '"fsdp"')
}


@long
@pytest.mark.parametrize(
    "name",
    [x if x in FIRST_OF_A_KIND else pytest.param(x, marks=pytest.mark.weekly) for x in DOCUMENTED]
    + ["checkpoints"],
)
def test_documented_scripts_agree_across_hosts(name, tmp_path):
    code = test_readme.SCRIPTS.get(name, test_readme.CHECKPOINTS)
    start = "import jax, scape_jax\nscape_jax.join_hosts()\n"
    if '"fsdp"' in code:  # each host is a worker of two devices
        start += "jax.config.update('jax_num_cpu_devices', 2)\n"
    if "with_gossip(" in code:  # each host would print the loss of its own workers
        code = code.replace("{loss:", "{step.all_reduce(loss):")
    (tmp_path / "pasted.py").write_text(start + code)
    for _ in range(2 if name == "checkpoints" else 1):
        told = trained(tmp_path, (), two(tmp_path), program=tmp_path / "pasted.py")
    first, second = ([line for line in text.splitlines() if ": loss " in line] for text in told)
    assert len(first) > 1 and first == second
    assert name != "checkpoints" or first[-1].startswith("step 80")


@long
def test_own_steps_refuse_hosts_that_begin_from_other_parameters(tmp_path):
    (tmp_path / "pasted.py").write_text(
        "import jax, numpy as np, scape_jax\n"
        "scape_jax.join_hosts()\n"
        "params = {'w': np.random.default_rng(jax.process_index()).standard_normal((64, 64), np.float32)}\n"
        "with jax.set_mesh(jax.sharding.Mesh(jax.devices(), ('data',))):\n"
        "    try:\n"
        "        scape_jax.scape(1e-3, axis_name='data').init(params)\n"
        "    except ValueError as error:\n"
        "        print(error)\n"
    )
    told = trained(tmp_path, (), two(tmp_path), program=tmp_path / "pasted.py")
    assert all("'w' of worker(s) [1] differs" in text for text in told)


@long
def test_host_with_skewed_clock_trains(corpus, tmp_path):
    """A kernel has one calendar, so only Python's is set back, by 400 days. The time since boot is the kernel's own."""
    site = at_start(tmp_path, "import time\nnow = time.time\ntime.time = lambda: now() - 400 * 86400\n")
    booted_earlier = "unshare --time --monotonic=1000000 --boottime=1000000 --fork --kill-child".split()
    other = {"variables": site, "inside": booted_earlier}
    trained(tmp_path, arguments_of(corpus, STEPS), two(tmp_path, second=other))
    assert last_step(tmp_path / "run") == STEPS["run.steps"]


@long
@needs("qemu-x86_64")
@pytest.mark.skipif(
    "avx512f" not in Path("/proc/cpuinfo").read_text(), reason="needs AVX-512, since jaxlib needs AVX2"
)
def test_older_cpu_gets_no_unsupported_instructions(corpus, tmp_path):
    """It gets no program with instructions that it lacks, from the other host or the cache, and the replicas stay equal."""
    arguments = arguments_of(corpus, STEPS | {"run.steps": 2})
    trained(tmp_path, arguments, two(tmp_path))
    old = tmp_path / "cpuinfo"  # which QEMU leaves as it is
    old.write_text(re.sub(r" avx512\w*", "", Path("/proc/cpuinfo").read_text()))
    emulated = [
        "sh",
        "-c",
        f'mount --bind {old} /proc/cpuinfo && exec qemu-x86_64 -cpu Haswell "$@"',
        "sh",
    ]
    trained(tmp_path, ["--resume", "run", "--run.steps", "6"], two(tmp_path, second={"inside": emulated}))
    assert last_step(tmp_path / "run") == 6


@long
@pytest.mark.skipif("avx2" not in Path("/proc/cpuinfo").read_text(), reason="needs a processor with AVX2")
def test_compress_finishes_on_hosts_that_round_differently(corpus, tmp_path):
    """One host resumes without fused multiply-add."""
    arguments = arguments_of(corpus, STEPS | BITS | {"run.steps": 2})
    hosts = [{"variables": {"XLA_FLAGS": f"--xla_cpu_max_isa={x}"}} for x in ("AVX2", "AVX")]
    trained(tmp_path, arguments, two(tmp_path, hosts[0], hosts[0]))
    for host in hosts:
        host["variables"]["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "0"
    told = trained(tmp_path, ["--resume", "run", "--run.steps", "6"], two(tmp_path, *hosts))
    assert "resynchronized the replicas" in told[0]


@long
def test_other_python_patch_release_needs_token_files(corpus, tmp_path):
    """It trains on token files. The built-in text, which is its library, is refused by name."""
    site = at_start(
        tmp_path,
        "import os, platform, sysconfig\n"
        "major, minor, _ = platform.python_version_tuple()\n"
        "platform.python_version = lambda: f'{major}.{minor}.99'\n"
        "path = sysconfig.get_path\n"
        "sysconfig.get_path = lambda name, *a, **k: os.path.join(path(name, *a, **k), *['email'] * (name == 'stdlib'))\n",
    )
    hosts = two(tmp_path, second={"variables": site})
    codes, told = ended(tmp_path, ["--config", "tiny", "--mesh.data", "2"], hosts)
    assert codes == [2, 2]
    assert all(
        ".99)" in text and "on host1" in text and "--source stdlib --out FOLDER" in text for text in told
    )
    trained(tmp_path, arguments_of(corpus, ADAMS), hosts)


@long
def test_a_run_that_the_first_host_cannot_see_is_called_off(corpus, tmp_path):
    """The other one does not wait for it for five minutes."""
    codes, told = ended(tmp_path, ["--resume", "run"], two(tmp_path))
    assert codes == [2, 2] and "process 0 on host0 cannot start: there is no run in" in told[1]


@contextlib.contextmanager
def seen_late(folder, view, secs):
    """A view of the folder whose kernel remembers what was there, and what was not, as a client of NFS does."""
    view.mkdir()
    remembers = f"entry_timeout={secs},negative_timeout={secs},attr_timeout={secs}"
    subprocess.run(["bindfs", "-o", remembers, folder, view], check=True)
    try:
        yield view
    finally:
        subprocess.run(["fusermount", "-uz", view], check=True)


@long
@needs("bindfs", "fusermount")
@pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="needs FUSE")
def test_delayed_shared_folder_gives_the_same_losses(corpus, tmp_path):
    server = tmp_path / "server"
    server.mkdir()
    arguments = arguments_of(corpus, ROUNDS | {"outer.name": "gasloc"})
    with seen_late(server, tmp_path / "a", 5) as first, seen_late(server, tmp_path / "b", 5) as second:
        # Each host looks for what the other one is about to write, all the time.
        names = ["run", "run/checkpoints", *(f"run/checkpoints/{step}" for step in (2, 4, 6))]
        look = f"while sleep 0.05; do ls -d {' '.join(names)}; done"
        with contextlib.ExitStack() as stack:
            for view in (first, second):
                looking = subprocess.Popen(
                    ["sh", "-c", look], cwd=view, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
                )
                stack.enter_context(looking)
                stack.callback(looking.kill)
            hosts = two(tmp_path, {"shared": first}, {"shared": second})
            trained(tmp_path, arguments, hosts)
        expected = losses(server / "run")
        shutil.rmtree(first / "run" / "checkpoints" / "6")
        (first / "run" / "summary.json").unlink()
        assert "resuming from step 4" in trained(tmp_path, ["--resume", "run"], hosts)[0]
    assert losses(server / "run") == expected


@long
@needs("ip")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for network namespaces")
def test_hosts_whose_names_resolve_to_loopback_connect(corpus, tmp_path):
    """Two networks and a cable, for the trainer and an example. Each host's name is 127.0.1.1 to itself, as on Debian."""
    names = [f"scape-test-{os.getpid()}-{index}" for index in range(2)]

    def ip(*words):
        subprocess.run(["ip", *words], check=True)

    with contextlib.ExitStack() as stack:
        for name in names:
            ip("netns", "add", name)
            stack.callback(ip, "netns", "delete", name)
        ip("-n", names[0], "link", "add", "net0", "type", "veth", "peer", "name", "net0", "netns", names[1])
        own = []
        for index, name in enumerate(names):
            ip("-n", name, "address", "add", f"10.203.0.{index + 1}/24", "dev", "net0")
            for link in ("lo", "net0"):
                ip("-n", name, "link", "set", link, "up")
            address = {"JAX_COORDINATOR_ADDRESS": f"{'10.203.0.1' if index else 'host0'}:12345"}
            own.append({"outside": ["ip", "netns", "exec", name], "variables": address})
        trained(tmp_path, arguments_of(corpus, ADAMS), two(tmp_path, *own))
        example = ROOT / "examples" / "train_gasloc.py"
        assert "validation loss" in trained(tmp_path, ["--steps=20"], two(tmp_path, *own), program=example)[0]
