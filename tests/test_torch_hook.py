"""examples/torch_hook.py in PyTorch's DDP, with three processes over gloo. Needs torch (make ecosystem)."""

import ast
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from scape_jax import reference_compress
from tests.helpers import long
from tests.scape_jax.compress_cases import assert_nearly_all_close, gradients

ROOT, WORKERS, STEPS = Path(__file__).resolve().parents[1], 3, 7
# The second and third are stacked whenever they share a bucket.
SHAPES = {
    "tall": (100, 64),
    "wide": (37, 70),
    "twin": (70, 37),
    "conv": (130, 2, 2, 2),
    "bias": (7,),
    "thin": (9, 2),
}

# The loss is linear in the parameters, so that each worker's gradients are the given ones.
WORKER = """
import os, sys
import numpy as np, torch
from examples.torch_hook import CompressState, compress_hook

folder, rank, workers, bits = sys.argv[1], *map(int, sys.argv[2:])
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=workers)
given = {name: torch.tensor(x[:, rank]) for name, x in np.load(f"{folder}/given.npz").items()}

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.own = torch.nn.ParameterDict({name: torch.zeros_like(x[0]) for name, x in given.items()})

    def forward(self, step):
        return sum((p * given[name][step]).sum() for name, p in self.own.items())

model = torch.nn.parallel.DistributedDataParallel(Model(), bucket_cap_mb=0.02)  # several buckets from the second step on
model.register_comm_hook(CompressState(bits), compress_hook)
found = {name: [] for name in given}
for step in range(len(given["bias"])):
    model.zero_grad()
    model(step).backward()
    for name, p in model.module.own.items():
        found[name].append(p.grad.numpy().copy())
np.savez(f"{folder}/{rank}.npz", **found)
torch.distributed.destroy_process_group()
"""


def upright(x, name):
    """(..., *SHAPES[name]) -> (..., 1, m, n) with m >= n."""
    x = x.reshape(*x.shape[: -len(SHAPES[name])], 1, SHAPES[name][0], -1)
    return x.mT if name == "wide" else x


@long
@pytest.mark.parametrize("bits", [1, 2])
def test_hook_matches_reference(tmp_path, bits):
    pytest.importorskip("torch", reason="torch is not installed: make ecosystem")
    given = {}
    for name, shape in SHAPES.items():
        x = gradients((WORKERS, 1, shape[0], int(np.prod(shape[1:]))), STEPS).reshape(STEPS, WORKERS, *shape)
        x[:, :, 5] = 0
        x[4] *= 100
        x[2, 1, 0] = np.inf
        given[name] = x
    np.savez(tmp_path / "given.npz", **given)
    arguments = [
        [sys.executable, "-c", WORKER, tmp_path, *map(str, (i, WORKERS, bits))] for i in range(WORKERS)
    ]
    processes = [subprocess.Popen(x, cwd=ROOT) for x in arguments]
    try:
        assert [x.wait(300) for x in processes] == [0] * WORKERS
    finally:
        for process in processes:
            process.kill()
    first, *others = (dict(np.load(tmp_path / f"{i}.npz")) for i in range(WORKERS))
    for name, means in first.items():
        assert all(means.tobytes() == x[name].tobytes() for x in others)
        assert [bool(np.isfinite(x).all()) for x in means] == [step != 2 for step in range(STEPS)]
        assert not np.delete(means, 2, 0)[:, 5].any()
        reference = (
            None
            if name in ("bias", "thin")
            else reference_compress.Compress(upright(given[name][0], name).shape, bits)
        )
        for mean, grads in zip(np.delete(means, 2, 0), np.delete(given[name], 2, 0), strict=True):
            if reference:
                assert_nearly_all_close(upright(mean, name), reference.step(upright(grads, name)))
            else:
                assert_nearly_all_close(mean, grads.mean(0))


def test_hook_imports_only_torch():
    nodes = list(ast.walk(ast.parse((ROOT / "examples" / "torch_hook.py").read_text(encoding="utf-8"))))
    names = [x.module for x in nodes if isinstance(x, ast.ImportFrom)]
    names += [alias.name for x in nodes if isinstance(x, ast.Import) for alias in x.names]
    assert {name.partition(".")[0] for name in names} - sys.stdlib_module_names == {"torch"}
