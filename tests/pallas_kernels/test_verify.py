"""The verification of kernels, with a CPU in the role of the card. tests/gpu_stub has it on JAX's CUDA backend."""

import functools
import os
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from pallas_kernels import _admission, _compat, _dispatch, _ptxas, _samples, _triton, _verify
from tests.helpers import make_mesh

SAMPLE = _samples.Sample([np.linspace(1, 2, 64, dtype=np.float32)], {})


@pytest.fixture(autouse=True)
def first_start(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(_admission, "this_process", _admission.Admission())
    monkeypatch.setattr(_dispatch, "_has_card", lambda: True)


def broken(x):
    raise OSError("no space left on device")


def fault_of(kernel):
    return _verify.find_fault("it", kernel, jnp.square, SAMPLE)


def operation(name, kernel, **choice):
    forms = {"reference": jnp.square, "kernels": {"pallas": kernel}}
    zero_and_one = _samples.Sample([np.float32([0, 1])], {})
    return functools.partial(_dispatch.run, name, **forms, sample=lambda _: zero_and_one, **choice)


def for_cuda(function):
    return jax.jit(function).trace(np.ones(8, np.float32)).lower(lowering_platforms=("cuda",)).as_text()


@pytest.mark.parametrize(
    ("kernel", "fault"),
    [
        (lambda x: (x * x).at[-1].mul(1.001), "1 of 64 entries"),
        (lambda x: (x * x).at[0].set(jnp.nan), "1 of 64 entries"),
        (lambda x: jnp.square(jax.lax.reduce_precision(x, 8, 10)), "differs"),
        (lambda x: (x * x)[1:], "gives float32 (63,)"),
        (broken, "OSError: no space left"),
    ],
)
def test_faults_are_found(kernel, fault):
    assert fault in fault_of(kernel)


def test_verdicts_last_until_a_version_changes_but_errors_do_not(monkeypatch, tmp_path):
    assert fault_of(broken) and not fault_of(lambda x: x * x * (1 + 1e-6))
    assert not fault_of(broken)  # is not called
    (file,) = tmp_path.rglob("*.json")
    file.write_text('{"fau')
    assert str(file) in fault_of(jnp.sin) == fault_of(jnp.square)
    monkeypatch.setattr(_verify, "_versions", lambda: "upgraded")
    assert not fault_of(jnp.square)


def test_a_full_card_is_not_taken_for_a_broken_one(monkeypatch, tmp_path):
    def full(*_):
        raise RuntimeError("RESOURCE_EXHAUSTED: Out of memory")

    monkeypatch.setattr(_verify, "_run", full)
    assert "Out of memory" in fault_of(jnp.square) and not list(tmp_path.rglob("*.json"))


def test_it_works_without_a_writable_cache(monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", os.devnull)
    assert not fault_of(jnp.square) and fault_of(jnp.sin)


def test_wrong_kernels_give_one_warning_and_those_in_use_stay(caplog):
    right = operation("right", jnp.abs)  # for the sample's zeros and ones
    step = lambda x: right(operation("second", jnp.cos)(operation("first", jnp.sin)(right(x))))  # noqa: E731
    text = for_cuda(jax.shard_map(step, mesh=make_mesh(2), in_specs=jax.P("data"), out_specs=jax.P("data")))
    assert text.count("stablehlo.abs") == 2 and "sine" not in text
    (warning,) = caplog.messages
    assert "'pallas' kernel of first" in warning
    with pytest.raises(RuntimeError, match=r"kernel of second .* differs .* implementation='xla'"):
        for_cuda(operation("second", jnp.cos, implementation="pallas"))


def test_a_trace_before_the_devices_exist_is_verified_when_it_is_lowered(monkeypatch):
    with monkeypatch.context() as early:
        early.setattr(_compat, "may_ask_devices", lambda: False)
        early.setattr(_dispatch, "_has_card", lambda: False)
        traced = jax.jit(operation("early", jnp.sin)).trace(np.ones(8, np.float32))
    with pytest.raises(RuntimeError, match="differs from plain JAX"):
        traced.lower(lowering_platforms=("cuda",))


def test_an_old_ptxas_is_refused_unless_the_wheel_has_one(monkeypatch, tmp_path):
    for folder, version in (("toolkit", "12.8.93"), ("nvidia/cu13/bin", "13.5.37")):
        (tmp_path / folder).mkdir(parents=True)
        (file := tmp_path / folder / "ptxas").write_text(f"#!/bin/sh\necho V{version}\n")
        file.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "toolkit"))
    monkeypatch.setattr(sys, "path", [])
    with pytest.raises(NotImplementedError, match=r"toolkit/ptxas is from CUDA 12\.8"):
        _ptxas.check_version()
    sys.path.append(str(tmp_path))
    for _ in range(2):
        _ptxas.check_version()
        _ptxas.prefer_wheel()
    assert os.get_exec_path() == [str(file.parent), str(tmp_path / "toolkit")]


def test_an_output_in_place_after_a_new_one_is_refused():
    with pytest.raises(ValueError, match="in place must come first"):
        _triton.call(None, "k", 1, [], [(1, "float32")] * 2, constants={}, into={1: jnp.ones(1)}, num_warps=1)
