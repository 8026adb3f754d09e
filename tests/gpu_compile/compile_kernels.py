"""Compiles every kernel on its named shapes for sm_90, and all of them under shard_map; one line of JSON for each."""

import functools
import json
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.codecs.bits import unpack
from pallas_kernels._arg_specs import Call
from pallas_kernels.apply_pass import arg_specs as apply_specs
from pallas_kernels.compact import arg_specs as compact_specs
from pallas_kernels.compact import index_rows, mask_rows
from pallas_kernels.moment_pass import arg_specs as moment_specs
from pallas_kernels.moment_pass import moment_pass, select_moment
from pallas_kernels.select import arg_specs as select_specs
from pallas_kernels.select import select_rows
from scripts.gpu import _calls
from tests.gpu_compile import deviceless
from tests.gpu_compile.hlo import entry_operations


def apply_with(*arrays: Any, **options: Any) -> Any:
    out: Any = _calls.apply_with(*arrays, **options)
    # JAX gives the memory of a donated argument to the first result that it fits: h's not to an update.
    return out if "update_dtype" not in options else (out.h, out.last, out.out)


# What is called, the name of its kernel, and with what.
CALLS = [
    (select_rows, "select_rows", select_specs.SELECT_ROWS),
    (index_rows, "index_rows", compact_specs.INDEX_ROWS),
    (mask_rows, "mask_rows", compact_specs.MASK_ROWS),
    (moment_pass, "moment_pass", moment_specs.MOMENT_PASS),
    (select_moment, "select_moment", moment_specs.SELECT_MOMENT),
    (apply_with, "apply_pass", apply_specs.APPLY_PASS),
]
SHARDED = {"sharded": False, "sharded_check_vma": True}  # name -> check_vma


def shapes(specs: dict[str, Call]) -> dict[str, Call]:
    """Leaves out embedding_1, which is mlp_1 with another number of rows, and odd_tail, which the stub runs."""
    return {name: call for name, call in specs.items() if name not in ("embedding_1", "odd_tail")}


def in_place(function: Any, call: Call) -> tuple[int, ...]:
    """The arguments that a kernel replaces, which are donated: of apply_pass theta, h and the last mask."""
    if function is not apply_with:
        return ()
    theta = () if "update_dtype" in call.static else (0,)
    return (*theta, 1, 3)


def sharded(mesh: Mesh, check_vma: bool) -> Any:
    """One worker's part of an exchange: select, gather the masks' columns, and sum what the shared mask keeps."""

    def body(x):
        words = select_rows(x[:4096], 41, implementation="triton")
        columns = index_rows(words, 4096, 41, implementation="pallas")
        columns = jax.lax.all_gather(columns, "worker", tiled=True, to="invarying")
        shared = mask_rows(columns, x.size, implementation="pallas")
        return x + jax.lax.psum(jnp.where(unpack(shared, x.size), x, 0), "worker")

    own = PartitionSpec("worker")
    mapped = jax.shard_map(body, mesh=mesh, in_specs=own, out_specs=own, check_vma=check_vma)
    return jax.jit(mapped, donate_argnums=0)


def main() -> None:
    deviceless.record_jax_triton()
    one = Mesh(np.array(deviceless.devices(1)), ("one",))
    for function, _, specs in CALLS:
        for name, call in shapes(specs).items():
            donated = in_place(function, call)
            jitted = jax.jit(functools.partial(function, **call.static), donate_argnums=donated)
            arrays = deviceless.replicated(one, call.arrays)
            report(function.__name__, name, one, jitted, *arrays, donated=donated)
    eight = Mesh(np.array(deviceless.devices(8)), ("worker",))
    x = jax.ShapeDtypeStruct(
        (8 * 8 * 4096,), np.float32, sharding=NamedSharding(eight, PartitionSpec("worker"))
    )
    for name, check_vma in SHARDED.items():
        report(name, "8 workers", eight, sharded(eight, check_vma), x)


def report(op: str, spec: str, mesh: Mesh, jitted: Any, *arrays: Any, donated: tuple[int, ...] = ()) -> None:
    line: dict[str, Any] = {"op": op, "spec": spec}
    line["donated_bytes"] = sum(arrays[i].size * arrays[i].dtype.itemsize for i in donated)
    try:
        compiled = deviceless.compile_on(mesh, jitted, *arrays, spills=True)
    except Exception as error:  # one kernel that does not compile must not hide the others
        line["error"] = f"{type(error).__name__}: {error}"[:2000]
    else:
        memory = compiled.memory_analysis()
        line["operations"] = [operation.name for operation in entry_operations(compiled.as_text())]
        line["temp_bytes"], line["alias_bytes"] = memory.temp_size_in_bytes, memory.alias_size_in_bytes
    line["kernels"] = deviceless.ptxas_reports()
    print(json.dumps(line), flush=True)


if __name__ == "__main__":
    for line in deviceless.run("tests.gpu_compile.compile_kernels"):
        for kernel, numbers in {
            **line["kernels"],
            **({"error": line["error"]} if "error" in line else {}),
        }.items():
            print(f"{line['op']:24} {line['spec']:22} {kernel:24}", numbers)
