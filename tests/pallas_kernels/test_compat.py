"""What the kernels do when an internal that they borrow is gone. tests/gpu_compile runs the corrections themselves."""

import functools
import sys
import types

import jax
import numpy as np
import pytest
from jax._src import xla_bridge
from jax.interpreters import partial_eval

from pallas_kernels import _compat, _dispatch, _triton, select


def test_a_trace_starts_the_devices_only_if_jax_does_not_tell(monkeypatch):
    asked = []
    monkeypatch.setattr(jax, "default_backend", lambda: asked.append(True) or "gpu")
    monkeypatch.setattr(jax, "local_devices", lambda: [types.SimpleNamespace(compute_capability="7.5")])
    monkeypatch.setattr(xla_bridge, "backends_are_initialized", lambda: False)
    assert _dispatch.capability() is None and not asked
    monkeypatch.delattr(xla_bridge, "backends_are_initialized")
    assert _dispatch.capability() == 7.5


@pytest.fixture
def changed_jax_triton(monkeypatch):
    """One without any of the names, as the only way to a kernel."""
    for name in ("triton", "jax_triton", "jax_triton.triton_lib"):
        monkeypatch.setitem(sys.modules, name, types.ModuleType(name))
    for name in ("unavailable_reason", "_import_patched_jax_triton"):
        monkeypatch.setattr(_triton, name, getattr(_triton, name).__wrapped__)
    monkeypatch.setattr(_dispatch, "capability", lambda: 8.0)  # which has no Mosaic kernels
    _dispatch._log_fallback.cache_clear()


@pytest.mark.long
def test_without_jax_tritons_rules_plain_jax_runs_and_says_why(changed_jax_triton, monkeypatch, caplog):
    x, largest = (
        np.array([0.0, -3.0, 1.0, 3.0], np.float32),
        jax.jit(functools.partial(select.select_rows, k=2, block=32)),
    )
    assert largest(x).tolist() == [0b1010]
    assert "triton" not in largest.trace(x).lower(lowering_platforms=("cuda",)).as_text()
    assert "plain JAX instead of a kernel" in caplog.text and "jax-triton has changed inside" in caplog.text


def test_only_a_dead_code_rule_of_two_arguments_is_replaced(monkeypatch):
    rules = {"old": lambda used, equation: None, "new": (new := lambda used, live, equation: None)}
    monkeypatch.setattr(partial_eval, "dce_rules", rules)
    for primitive in ("old", "new", "without a rule"):
        _compat.patch_dce_rule(types.SimpleNamespace(triton_kernel_call_p=primitive))
    equation = types.SimpleNamespace(invars="ab")
    assert rules.pop("old")([], [], equation) == ([True, True], equation) and rules == {"new": new}


def add(x, out):
    return x + out


def test_a_kernel_gets_unused_pointers_or_is_refused():
    kernel = functools.wraps(add)(lambda: None)
    with pytest.raises(NotImplementedError, match="Triton has changed inside"):
        _compat.add_unused_pointers(kernel, 1, 2)
    kernel.fn, kernel.params = add, [types.SimpleNamespace(name=name) for name in ("x", "out")]
    assert _compat.add_unused_pointers(kernel, 1, 2)(1, None, None, 2) == 3


def test_an_interpreter_that_cannot_be_corrected_does_not_run():
    """It would round differently from a GPU."""
    interpreter = types.ModuleType("interpreter")
    interpreter.interpreter_builder = interpreter.TensorHandle = object()
    with pytest.raises(NotImplementedError, match=r"Triton has changed inside.*create_fp_trunc"):
        _compat.patch_interpreter(interpreter)


def test_results_in_place_come_last_for_the_launcher(monkeypatch):
    """It hands out the results in order, and a kernel has no pointer for an aliased one. The stub runs the real one."""
    calls = []
    triton_call = lambda *_, **options: calls.append(options) or options["out_type"]  # noqa: E731
    library = types.SimpleNamespace(triton_call=triton_call)
    monkeypatch.setattr(_triton, "_import_patched_jax_triton", lambda: library)
    monkeypatch.setattr(_compat, "assumed_capability", lambda: 90)
    monkeypatch.setattr(_compat, "add_unused_pointers", lambda kernel, *_: kernel)
    kernel = types.SimpleNamespace(params=[types.SimpleNamespace(name=x, is_constexpr=False) for x in "xab"])
    shapes = ["in place", "fresh"]
    assert _triton._call_with_jax_triton(kernel, [], ["x"], {0: "a"}, shapes, {}, 128) == shapes
    assert (calls[0]["out_type"], calls[0]["input_output_aliases"]) == (shapes[::-1], {1: 1})
