"""The calls on which kernels are verified reach every path, so a fault in any of them is found before training.

Triton's interpreter runs each kernel on its sample.
"""

import collections
import contextlib
import functools
import importlib
import linecache
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import pallas_kernels
import scape_jax
from pallas_kernels import _admission, _dispatch, _triton_interpreter, _verify
from tests.helpers import long, make_mesh

pytest.importorskip("triton")
pytestmark = long
ROOT, OPTIONS = str(Path(pallas_kernels.__file__).parent), dict(implementation="triton", axis_name="data")
SCAPE = functools.partial(
    scape_jax.scape, 0.1, rule="paper", weight_decay=0.1, density_warmup_steps=0, **OPTIONS
)
METHODS = {
    "compress": (2, lambda: scape_jax.compress(**OPTIONS)),
    "scape": (2, lambda: SCAPE(skip_nonfinite=False)),
    "scape, one worker": (1, SCAPE),
    "onebit": (2, lambda: scape_jax.onebit(0.1, 0.25, skip_nonfinite=False, **OPTIONS)),
}
# Functions of the interpreter, and their argument that is a condition.
CONDITIONS = {"ternary_op": "lhs", "create_masked_load": "mask", "create_masked_store": "mask"}


def candidates_of(name, monkeypatch):
    """The kernels that a first step of this method has verified."""
    (workers, make), found = METHODS[name], {}

    def run(op, *arrays, reference, kernels, sample=None, **_):
        if "triton" in kernels:
            candidate = _admission.Candidate(op, "triton", kernels["triton"], reference, sample(*arrays))
            found[candidate.variant] = candidate
        return reference(*arrays)

    with monkeypatch.context() as patch:
        patch.setattr(_dispatch, "run", run)
        tx, params = make(), {"w": jax.ShapeDtypeStruct((256, 256), jnp.float32)}
        step = lambda params: tx.update(params, tx.init(params), params)[0]  # noqa: E731
        jax.eval_shape(
            jax.shard_map(
                step, mesh=make_mesh(workers), in_specs=jax.P(), out_specs=jax.P(), check_vma=False
            ),
            params,
        )
    return found.values()


class Paths(contextlib.AbstractContextManager):
    """Records, for each condition in a kernel's source, which values it took, and for each loop whether it repeated."""

    def __init__(self):
        self.seen = collections.defaultdict(set)

    def __enter__(self):
        sys.setprofile(self.observe)

    def __exit__(self, *_):
        sys.setprofile(None)

    def observe(self, frame, event, result):
        name = frame.f_code.co_name
        if event == "call" and name in CONDITIONS:
            self.record(frame, np.unique(frame.f_locals[CONDITIONS[name]].data).tolist())
        elif event == "return" and name == "_get_bool":
            self.record(frame, [result])

    def record(self, frame, values):
        caller = frame
        while not caller.f_code.co_filename.startswith(ROOT):
            # A load or store without a mask gets one of ones.
            if caller.f_code.co_name in ("create_load", "create_store"):
                return
            caller = caller.f_back
        self.seen[caller.f_code.co_filename, caller.f_lineno, caller.f_lasti].update(map(bool, values))

    def range(self, *arguments):
        steps = range(*(int(getattr(x, "value", x)) for x in arguments))
        self.record(sys._getframe(1), [False, len(steps) > 1])
        return steps


@pytest.mark.parametrize("name", METHODS)
def test_each_condition_takes_both_values_and_each_loop_repeats(name, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    candidates, paths = candidates_of(name, monkeypatch), Paths()
    monkeypatch.setattr(_triton_interpreter, "_one_at_a_time", paths)
    for op in ("_compress", "one_bit"):
        monkeypatch.setattr(
            importlib.import_module(f"pallas_kernels.{op}.triton"), "range", paths.range, False
        )
    for x in candidates:
        assert not _verify.find_fault(
            x.op, functools.partial(x.kernel, interpret=True), x.reference, x.sample
        )
    missed = {
        f"{linecache.getline(*at[:2]).strip()}: {values}"
        for at, values in paths.seen.items()
        if len(values) < 2
    }
    assert len(paths.seen) > 20 and not missed, "\n".join(sorted(missed))
