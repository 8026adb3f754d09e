"""Someone has decided for each primitive of the installed JAX what it does with rows."""

import subprocess
import sys

from _scape_common.split import builder
from _scape_common.split.primitives import RULES

FOLLOWED = {
    *builder._CALLS,
    "cond",
    "custom_linear_solve",
    "optimization_barrier",
    "scan",
    "shard_map",
    "while",
}
REFUSED = {
    "Asynchronous and experimental collectives": """
        all_gather_done all_gather_reduced_start all_gather_start all_to_all_done all_to_all_start pbroadcast_dynamic
        pmax_scatter pmin_scatter ppermute_done ppermute_start precv psend psum_done psum_invariant_start pxor
        reduce_scatter_done reduce_scatter_start""",
    "Gone after differentiation, or after references and hijax are lowered": """
        accum_grad_in_ref addupdate call_hi_primitive call_hi_primitive_linearized create_linear custom_jvp_call_jaxpr
        custom_lin empty_ref free_ref freeze get new_ref pin remat_opt run_state swap unpin unreachable""",
    "Without arrays, or only in the lowering of others": """
        after_all axis_index create_token dce_sink dim_as_value dimension_size dot_product_attention_bwd
        dot_product_attention_fp8_bwd dot_product_attention_fp8_fwd dot_product_attention_fwd iota_2x32_shape
        platform_index scaled_matmul shape_assertion""",
    "Too rare in a loss to have a tested rule": """
        cholesky_update dot_general_ext dynamic_update_slice_async_done dynamic_update_slice_async_start geqp3 geqrf
        householder_product linear_call ormqr raw_bits symmetric_product tridiagonal_solve""",
}


def test_each_primitive_is_in_the_table_or_declared_refused():
    # In a process of its own, since other tests define primitives. JAX has no list of them.
    code = (
        "import gc, jax, jax.extend, jax.nn, jax.scipy.linalg, jax.scipy.special\n"
        "print(*(x.name for x in gc.get_objects() if isinstance(x, jax.extend.core.Primitive)))"
    )
    installed = set(
        subprocess.run(
            [sys.executable, "-c", code], capture_output=True, check=True, text=True
        ).stdout.split()
    )
    refused = {name for names in REFUSED.values() for name in names.split()}
    assert len(installed) > 300
    assert not installed - RULES.keys() - FOLLOWED - refused
    assert not refused & (RULES.keys() | FOLLOWED)
