"""Which form runs: decided where the program is lowered, so a machine without a GPU can see what a GPU would get."""

import functools
import logging
import os
import re
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from pallas_kernels import _dispatch, _mosaic, _triton, compact, select
from pallas_kernels.apply_pass.arg_specs import APPLY_PASS
from pallas_kernels.compact.arg_specs import INDEX_ROWS, MASK_ROWS
from pallas_kernels.moment_pass import moment_pass, select_moment
from pallas_kernels.moment_pass.arg_specs import MOMENT_PASS, SELECT_MOMENT
from pallas_kernels.select.arg_specs import SELECT_ROWS
from tests.gpu_compile import deviceless
from tests.gpu_compile.compile_kernels import apply_with
from tests.helpers import make_mesh
from tests.pallas_kernels.triton_on_cpu import needs_triton

OPERATIONS = {
    "select_rows": (select.select_rows, SELECT_ROWS),
    "index_rows": (compact.index_rows, INDEX_ROWS),
    "mask_rows": (compact.mask_rows, MASK_ROWS),
    "moment_pass": (moment_pass, MOMENT_PASS),
    "select_moment": (select_moment, SELECT_MOMENT),
    "apply_pass": (apply_with, APPLY_PASS),
}
WITH_TRITON = ("select_rows", "moment_pass", "select_moment", "apply_pass")
KERNEL = "@mosaic_gpu"  # also the default here, since Triton only interprets in this process
H100 = jax.sharding.AbstractDevice("NVIDIA H100 80GB HBM3", 132, "gpu")

each_operation = pytest.mark.parametrize("op", OPERATIONS)


def lowered(fn, *arrays, platform, mesh=None) -> str:
    explicit = (jax.sharding.AxisType.Explicit,)
    mesh = mesh or jax.sharding.AbstractMesh((1,), ("one",), axis_types=explicit, abstract_device=H100)
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.jit(fn).trace(*arrays).lower(lowering_platforms=(platform,)).as_text()


def example(op):
    function, specs = OPERATIONS[op]
    call = specs["odd_tail"]
    return functools.partial(function, **call.static), call.arrays


@pytest.mark.sampled
@each_operation
@pytest.mark.parametrize("implementation", [None, "pallas"])
def test_the_kernel_is_lowered_for_cuda(op, implementation):
    fn, arrays = example(op)
    text = lowered(functools.partial(fn, implementation=implementation), *arrays, platform="cuda")
    assert text.count(KERNEL) == 1


@pytest.mark.long
@each_operation
def test_plain_jax_for_gpus_that_triton_is_not_for(op, monkeypatch, caplog):
    """Such as a T4: XLA refuses the kernel when it compiles the program."""
    _dispatch._log_fallback.cache_clear()
    monkeypatch.setattr(_dispatch, "capability", lambda: 7.5)
    fn, arrays = example(op)
    with caplog.at_level(logging.WARNING, logger="pallas_kernels"):
        assert KERNEL not in lowered(fn, *arrays, platform="cuda")
    assert "compute capability 8.0 or higher, this one has 7.5" in caplog.text
    with pytest.raises(NotImplementedError, match=r"no 'pallas' kernel for this call: .* this one has 7\.5"):
        jax.eval_shape(functools.partial(fn, implementation="pallas"), *arrays)


@pytest.mark.parametrize(
    ("has_triton", "capability", "chosen"),
    [(True, 9.0, ["triton"]), (False, 9.0, ["pallas"]), (False, 8.0, [])],
)
def test_the_default_prefers_triton_to_mosaic(has_triton, capability, chosen, monkeypatch, caplog):
    """And takes plain JAX, with both reasons, where neither can run."""
    _dispatch._log_fallback.cache_clear()
    called = []
    monkeypatch.setattr(_dispatch, "capability", lambda: capability)
    monkeypatch.setattr(_triton, "unavailable_reason", lambda: None if has_triton else "it needs jax-triton")
    monkeypatch.setattr(_triton, "lazy_kernel", lambda *_: lambda x: called.append("triton") or x)
    monkeypatch.setattr(_mosaic, "inside", lambda *_: lambda x: called.append("pallas") or x)
    forms = _dispatch.bind_implementations(jnp.abs, "op", jnp.abs, {})
    lowered(functools.partial(_dispatch.run, "op", **forms), jnp.ones(3), platform="cuda")
    assert called == chosen
    assert ("it needs jax-triton; the Mosaic GPU kernel is for" in caplog.text) == (not chosen)


@pytest.mark.long
def test_no_language_is_imported_before_its_use():
    code = (
        "import sys, jax.numpy as jnp, scape_jax\n"
        "from pallas_kernels import compact\n"
        "assert not {'jax.experimental.pallas', 'triton', 'jax_triton'} & set(sys.modules)\n"
        "print(compact.mask_rows(jnp.arange(5)[None], 5))"
    )
    with_triton = os.environ | {"PYTHONPATH": f"{deviceless.ROOT}{os.pathsep}{deviceless.triton_folder()}"}
    done = subprocess.run(
        [sys.executable, "-c", code], env=with_triton, capture_output=True, text=True, timeout=120
    )
    assert done.stdout == "[31]\n", done.stderr


@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
def test_no_kernel_where_xla_shards_the_arrays(kind, caplog):
    """It would gather them whole on every device, silently. Where that is seen the reference runs, and a line says so."""
    _dispatch._log_fallback.cache_clear()
    mesh = jax.sharding.AbstractMesh((8,), ("data",), axis_types=(kind,), abstract_device=H100)
    fn, arrays = example("select_rows")
    with caplog.at_level(logging.WARNING, logger="pallas_kernels"):
        text = lowered(fn, *arrays, platform="cuda", mesh=mesh)
    assert KERNEL not in text
    assert [r.message for r in caplog.records if "cannot divide a kernel over 8 devices" in r.message]


@pytest.mark.parametrize("implementation", [None, "pallas"])
def test_a_kernel_over_sharded_arrays_is_an_error(implementation):
    """Only the lowering knows that they are, where they come from a device mesh that no context names."""
    fn, (x,) = example("select_rows")
    divided = jax.sharding.NamedSharding(make_mesh(8), P("data"))
    x = jax.ShapeDtypeStruct((8000, 37), x.dtype, sharding=divided)
    jitted = jax.jit(functools.partial(fn, implementation=implementation))
    with pytest.raises(
        NotImplementedError, match=r"select_rows: XLA cannot divide .* jax\.shard_map over all axes"
    ):
        jitted.trace(x).lower(lowering_platforms=("cuda",))


def test_vmap_continues_where_no_kernel_does():
    columns = np.int16([[[0, 2]], [[1, 4]]])
    assert jax.vmap(functools.partial(compact.mask_rows, size=5))(columns).tolist() == [[0b101], [0b10010]]


@pytest.mark.sampled
@each_operation
def test_the_reference_is_lowered_for_cpu(op):
    fn, arrays = example(op)
    assert KERNEL not in lowered(fn, *arrays, platform="cpu")
    assert KERNEL not in lowered(functools.partial(fn, implementation="xla"), *arrays, platform="cuda")


@each_operation
def test_a_named_kernel_runs_or_raises(op):
    fn, arrays = example(op)
    with pytest.raises(NotImplementedError, match=rf"{op}.*CUDA devices only.*lowered for cpu"):
        lowered(functools.partial(fn, implementation="pallas"), *arrays, platform="cpu")
    if op not in WITH_TRITON:
        with pytest.raises(NotImplementedError, match=rf"{op} has no 'triton' kernel, only pallas"):
            jax.eval_shape(functools.partial(fn, implementation="triton"), *arrays)


@pytest.mark.long
@pytest.mark.parametrize("module", ["triton", "jax_triton"])
@pytest.mark.parametrize("op", WITH_TRITON)
def test_what_is_not_installed_is_named(op, module, monkeypatch):
    fn, arrays = example(op)
    monkeypatch.setitem(sys.modules, module, None)
    if module == "jax_triton":
        pytest.importorskip("triton", reason="make gpu-compile")
        _triton._import_patched_jax_triton.cache_clear()
        monkeypatch.setattr(_triton, "_check_interpret_mode", lambda *_: None)
    with pytest.raises(
        NotImplementedError, match=rf"needs {module.replace('_', '-')}.*pip install jax-triton"
    ):
        jax.eval_shape(functools.partial(fn, implementation="triton"), *arrays)


@pytest.mark.parametrize(
    "implementation",
    [pytest.param("pallas", marks=pytest.mark.long), pytest.param("triton", marks=needs_triton)],
)
def test_interpreted_is_for_what_is_traced_inside(implementation):
    x = np.array([0.0, -3.0, 1.0, 3.0], np.float32)
    fn = functools.partial(select.select_rows, k=2, block=32)
    with _dispatch.interpret_mode():
        assert fn(x, implementation=implementation).tolist() == [0b1010]
        assert KERNEL not in lowered(fn, x, platform="cpu")
    with pytest.raises(NotImplementedError, match="CUDA devices only"):
        fn(x, implementation="pallas")


@pytest.mark.long
@needs_triton
def test_triton_says_what_decides_how_it_runs():
    fn = functools.partial(select.select_rows, k=2, implementation="triton")
    with pytest.raises(
        RuntimeError, match="interpret=False, but Triton was imported with TRITON_INTERPRET=1"
    ):
        jax.eval_shape(fn, jax.ShapeDtypeStruct((40,), jnp.float32))


@needs_triton
def test_the_default_is_plain_jax_where_triton_only_interprets(monkeypatch, caplog):
    monkeypatch.setattr(_dispatch, "capability", lambda: 8.0)  # which has no Mosaic kernels
    monkeypatch.setattr(_triton, "_import_patched_jax_triton", lambda: None)
    monkeypatch.setattr(_triton, "unavailable_reason", _triton.unavailable_reason.__wrapped__)
    _dispatch._log_fallback.cache_clear()
    x = np.array([0.0, -3.0, 1.0, 3.0], np.float32)
    fn = functools.partial(select.select_rows, k=2, block=32)
    assert fn(x).tolist() == [0b1010]
    assert KERNEL not in lowered(fn, x, platform="cuda")
    assert "TRITON_INTERPRET is set" in caplog.text


@each_operation
def test_a_bad_block_names_the_allowed_ones(op):
    fn, arrays = example(op)
    for block in (1000, 16, 65536, 0, -4096):
        with pytest.raises(ValueError, match=f"one of 32, 64, .*4096, .*32768, got {block}"):
            jax.eval_shape(functools.partial(fn, block=block), *arrays)


@pytest.mark.parametrize(
    ("fn", "arrays", "reason"),
    [
        (
            functools.partial(select.select_rows, k=3, block=16384),
            [jax.ShapeDtypeStruct((37000,), jnp.float32)],
            "select_rows.*rows of 16384 entries",
        ),
        (
            functools.partial(compact.mask_rows, size=40),
            [jax.ShapeDtypeStruct((1, 3), jnp.int16)],
            "mask_rows.*dtype int16",
        ),
        (
            functools.partial(compact.index_rows, size=40, k=0),
            [jax.ShapeDtypeStruct((2,), jnp.uint32)],
            "index_rows.*no entries are kept",
        ),
    ],
    ids=["block", "dtype", "nothing kept"],
)
def test_what_no_kernel_supports_falls_back_with_one_line(fn, arrays, reason, caplog):
    """Not on CPU, where no kernel was to be expected; and a named kernel is an error there too."""
    _dispatch._log_fallback.cache_clear()
    with caplog.at_level(logging.WARNING, logger="pallas_kernels"):
        assert KERNEL not in lowered(fn, *arrays, platform="cpu")
        assert not caplog.records
        for _ in range(2):
            assert KERNEL not in lowered(lambda *a: fn(*a), *arrays, platform="cuda")
    (record,) = caplog.records
    assert re.search(reason, record.getMessage())
    with pytest.raises(NotImplementedError, match=reason):
        jax.eval_shape(functools.partial(fn, implementation="pallas"), *arrays)


def test_wrong_arguments_are_named():
    x, words = np.zeros(40, np.float32), np.zeros(2, np.uint32)
    with pytest.raises(ValueError, match=r"implementation must be None or one of .*'cuda'"):
        select.select_rows(x, 2, implementation="cuda")
    with pytest.raises(ValueError, match="interpret=True needs a named kernel, got implementation=None"):
        select.select_rows(x, 2, interpret=True)
    with pytest.raises(NotImplementedError, match="there are no entries"):
        select.select_rows(x[:0], 0, implementation="pallas")
    with pytest.raises(TypeError, match="x must be a floating-point array, got int32"):
        select.select_rows(np.zeros(3, np.int32), 1)
    with pytest.raises(ValueError, match="k must be from 0 to the block's 32 entries, got 33"):
        select.select_rows(x, 33, block=32)
    with pytest.raises(ValueError, match="k_last must be from 0 to k = 2, got 3"):
        select.select_rows(x, 2, k_last=3)
    with pytest.raises(ValueError, match=r"words must be uint32 \(2,\)"):
        compact.index_rows(words[:1], 40, 2)
    with pytest.raises(ValueError, match=r"columns must be integers \(2, k\)"):
        compact.mask_rows(np.zeros((1, 3), np.uint16), 40, block=32)


@pytest.mark.sampled
@pytest.mark.parametrize("check_vma", [False, True])
def test_dispatch_type_checks_under_shard_map(check_vma):
    """The two forms must have one type there, also where a worker's own array meets a mask that all share."""
    mesh = make_mesh(8)
    own, shared = P("data"), P()

    def body(x, words):
        selected = select.select_rows(x[:32], 2, block=32)
        again = compact.mask_rows(compact.index_rows(words, 40, 3, block=32), 40, block=32)
        return selected, again

    mapped = jax.shard_map(
        body, mesh=mesh, in_specs=(own, shared), out_specs=(own, shared), check_vma=check_vma
    )
    x = np.random.default_rng(0).standard_normal(8 * 40).astype(np.float32)
    words = np.array([0b111 << 7, 0b1011], np.uint32)
    selected, again = jax.jit(mapped)(x, words)
    assert [int(word).bit_count() for word in selected] == [2] * 8
    np.testing.assert_array_equal(again, words)


@pytest.mark.long
@needs_triton
@pytest.mark.parametrize("check_vma", [False, True])
def test_triton_interpreted_under_shard_map(check_vma):
    """Eight devices call one interpreter, which is no more than one thread's at a time."""
    body = functools.partial(select.select_rows, k=2, block=32, implementation="triton", interpret=True)
    mapped = jax.shard_map(
        body, mesh=make_mesh(8), in_specs=P("data"), out_specs=P("data"), check_vma=check_vma
    )
    words = jax.jit(mapped)(np.tile(np.arange(32, dtype=np.float32), 8))
    assert words.tolist() == [0b11 << 30] * 8
