"""The real GPU compiler on every kernel, for sm_90, on a machine without a GPU.

`make gpu-compile` fetches the compiler; without it these tests are skipped and say so.
"""

import pytest

from tests.gpu_compile import compile_kernels, deviceless
from tests.gpu_compile.races import PROGRAMS, races
from tests.helpers import long


@pytest.fixture(scope="module")
def reports(compiler):
    lines = deviceless.run("tests.gpu_compile.compile_kernels")
    return {(line["op"], line["spec"]): line for line in lines}


@long
@pytest.mark.parametrize(
    ("op", "kernel", "spec"),
    [
        (function.__name__, kernel, spec)
        for function, kernel, specs in compile_kernels.CALLS
        for spec in compile_kernels.shapes(specs)
    ],
)
def test_each_op_compiles_to_one_kernel_without_spills(reports, op, kernel, spec):
    """Compiled at all, without spills, by that name, in place where it should; no copy, no temporary buffer beside it."""
    report = reports[op, spec]
    assert "error" not in report
    assert report["operations"] == [kernel]
    # The addresses of several results.
    assert report["temp_bytes"] <= 32
    assert report["alias_bytes"] == report["donated_bytes"]
    assert list(report["kernels"]) == [kernel]
    numbers = report["kernels"][kernel]
    assert numbers["spill_stores"] == numbers["spill_loads"] == numbers["stack"] == numbers["races"] == 0
    # Of 65536: room for at least 16 warps on a multiprocessor, to wait for memory while others work.
    assert 0 < numbers["registers"] <= 128


@long
def test_no_warp_overwrites_what_another_has_yet_to_read():
    """All warps of apply_pass read the last mask, and the first alone writes the new one over it."""
    reports = deviceless.run("tests.gpu_compile.compile_in_place")
    assert {x["kernel"] for x in reports if x["block"] == 1024} == {
        "apply_pass",
        "encode_bits",
        "combine_bits",
    }
    assert not [x for x in reports if x["races"]]


@long
@pytest.mark.parametrize("capability", ["89", "90", "100"])
def test_compress_overwrites_its_residual_without_a_race(capability):
    reports = deviceless.run("tests.gpu_compile.compile_in_place", capability)
    assert [(x["kernel"], x["races"]) for x in reports] == [("project_strips", 0), ("decode_strips", 0)] * 4


def test_a_race_is_found_in_a_rotated_loop():
    """Thread t reads entry t / 3 and writes entry t."""
    ptx = """.reqntid 64
        ld.param.b64 %rd1, [kernel_param_0]; mov.u32 %r1, %ctaid.x; mad.wide.u32 %rd2, %r1, 256, %rd1; bra.uni $L__BB0_2;
$L__BB0_1:
        mad.wide.u32 %rd4, %r2, 4, %rd2; st.global.b32 [%rd4], %r5; @%p1 bra $L__BB0_2; ret;
$L__BB0_2:
        mov.u32 %r2, %tid.x; mul.hi.u32 %r3, %r2, -1431655765; shr.u32 %r4, %r3, 1;
        mad.wide.u32 %rd3, %r4, 4, %rd2; ld.global.b32 %r5, [%rd3]; bar.sync 0; bra.uni $L__BB0_1;
    """
    assert races(ptx) == 0
    assert races(ptx.replace("bar.sync 0;", "")) == PROGRAMS * 4 * len(range(32 // 3, 63 // 3 + 1))


@long
@pytest.mark.parametrize("op", compile_kernels.SHARDED)
def test_kernels_compile_between_collectives(reports, op):
    """Under shard_map, with and without check_vma, where masks that all share meet a worker's own entries."""
    report = reports[op, "8 workers"]
    assert "error" not in report
    operations = {name.removesuffix("-start") for name in report["operations"]}
    assert {"select_rows", "index_rows", "mask_rows"} <= operations
    assert {"all-gather", "all-reduce"} <= operations
    assert not any(numbers["spill_stores"] for numbers in report["kernels"].values())


@long
def test_the_exchange_reads_and_writes_each_state_buffer_once(compiler):
    """Read: anchor, own and received parameters, momentum. Written: momentum, parameters. 6 times their bytes.

    A buffer that is read for a norm or a difference on the side would add 1 each, as would a copy.
    """
    (report,) = deviceless.run("tests.gpu_compile.compile_exchange")
    assert report["fusion_bytes"] == pytest.approx(6 * report["params_bytes"], rel=2e-3)
    assert report["temp_bytes"] == pytest.approx(report["params_bytes"], rel=2e-3)


@long
def test_plain_jax_compiles_for_a_gpu_that_is_too_old_for_kernels(compiler):
    (found,) = deviceless.run("tests.gpu_compile.compile_elsewhere")
    assert found["operations"] and not {"select_rows", "pack_rows"} & set(found["operations"])
