"""The table of what each primitive does with rows. One that has rows and is not in it is refused.

Calls and control flow are not here, since `builder` follows them into their bodies.
"""

from collections.abc import Callable, Collection
from typing import Any, Literal, NamedTuple

Kind = Literal["sum", "max", "min"]
Params = dict[str, Any]


class Rule(NamedTuple):
    """Describes a primitive. By default each row of its results follows from the same row of its operands.

    Attributes:
      along: (parameters, an operand's position, its rank) -> the axes along which it mixes that operand's entries.
      reduces: how the parts' results are combined if a result has lost the rows. Without it such a result is refused.
      resizes: it may cut or join the rows, so that its shapes tell what it does.
      fills: it makes rows from none that are all alike, so a part computes only its own. Other primitives compute those
        of the whole batch, of which a part takes its own.
      draws: it draws random numbers from the key that is its first operand.
      is_kernel: it is opaque, and trusted to treat each row by itself.
    """

    along: Callable[[Params, int, int], Collection[int]] = lambda *_: ()
    reduces: Kind | None = None
    resizes: bool = False
    fills: bool = False
    draws: bool = False
    is_kernel: bool = False


def _last(count: int) -> Rule:
    return Rule(lambda params, position, rank: range(rank - count, rank))


def _solved(params: Params, position: int, rank: int) -> list[int]:
    """Leaves out the axis along which the right-hand sides lie."""
    return [rank - 2, rank - 1] if position == 0 else [rank - 1 - params["left_side"]]


def _windows(params: Params, position: int, rank: int) -> list[int]:
    sizes, strides, padding = (params[key] for key in ("window_dimensions", "window_strides", "padding"))
    return [axis for axis in range(rank) if (sizes[axis], strides[axis], *padding[axis]) != (1, 1, 0, 0)]


_BY_NAMES = {
    # Elementwise.
    """abs acos acosh acospi add add_any and asin asinh asinpi atan atan2 atan2pi atanh atanpi bessel_i0e bessel_i1e cbrt
    ceil clamp clz complex conj cos cosh cospi digamma div eq eq_to erf erf_inv erfc exp exp2 exp2m1 expm1 floor fma
    fmuladd ge gt igamma igamma_grad_a igammac imag integer_pow is_finite le le_to lgamma log log1p log2 log2p1 logistic lt
    lt_to max min mul mulhi ne neg nextafter not one_minus_square or polygamma polynomial population_count pow
    random_gamma_grad real reduce_precision regularized_incomplete_beta rem round rsqrt select_n shift_left
    shift_right_arithmetic shift_right_logical sign sin sinh sinpi sqrt square sub tan tanh tanpi xor zeta""": Rule(),
    "philox2x32 philox4x32 threefry2x32 threefry4x32 rng_bit_generator rng_uniform": Rule(),
    "random_clone random_fold_in random_seed random_unwrap random_wrap": Rule(),
    # Copies, casts and annotations, also ours and Equinox's.
    """bitcast_convert_type convert_element_type copy device_put from_edtype layout_constraint name preduced pvary
    reduced_vary_cast relayout reshard sharding_constraint stage stop_gradient tie to_edtype vary_unreduced_cast
    with_memory_space_constraint xla_metadata_value zeros_like
    equal_on_workers pallas_kernels_note propagation_barrier
    maybe_set nonbatchable nondifferentiable_backward nontraceable select_if_vmap""": Rule(),
    # These lose the rows if they work along them. `row_indices` follows those that index or sort rows.
    "argmax argmin reduce reduce_prod reduce_xor squeeze stack transpose unstack": Rule(),
    "gather scatter scatter-mul scatter-sub sort": Rule(),
    "reduce_sum dot_general ragged_dot_general scatter-add": Rule(reduces="sum"),
    "reduce_max reduce_or scatter-max unvmap_any unvmap_max": Rule(reduces="max"),
    "reduce_min reduce_and scatter-min unvmap_all": Rule(reduces="min"),
    "concatenate dynamic_slice dynamic_update_slice pad reshape slice split tile": Rule(resizes=True),
    "broadcast_in_dim broadcast_to empty empty2 iota": Rule(fills=True),
    "random_bits random_gamma random_poisson random_split": Rule(fills=True, draws=True),
    "cumlogsumexp cummax cummin cumprod cumsum top_k": Rule(lambda params, *_: [params["axis"]]),
    "approx_top_k": Rule(lambda params, position, rank: [params["reduction_dimension"] % rank]),
    "rev": Rule(lambda params, *_: params["dimensions"]),
    "fft": Rule(lambda params, position, rank: range(rank - len(params["fft_lengths"]), rank)),
    """reduce_window reduce_window_max reduce_window_min reduce_window_sum select_and_gather_add select_and_scatter
    select_and_scatter_add""": Rule(_windows),
    "conv_general_dilated": Rule(
        lambda params, position, rank: params["dimension_numbers"][position][2:], "sum"
    ),
    "cholesky eig eigh hessenberg lu qr schur svd tridiagonal": _last(2),
    "triangular_solve": Rule(_solved),
    "lu_pivots_to_permutation": _last(1),
    """call_exported cudnn_fusion custom_partitioning ffi_call pallas_call pallas_kernels_divided
    dot_product_attention_fwd_wrapper dot_product_attention_bwd_wrapper dot_product_attention_fp8_fwd_wrapper
    dot_product_attention_fp8_bwd_wrapper scaled_dot scaled_matmul_wrapper
    check debug_callback debug_print inspect_sharding io_callback pure_callback""": Rule(
        fills=True, is_kernel=True
    ),
    # Under vmap, or between the devices of one worker. `shard_maps` follows those between workers.
    "psum psum_invariant unreduced_psum": Rule(reduces="sum"),
    "pmax unreduced_pmax": Rule(reduces="max"),
    "pmin unreduced_pmin": Rule(reduces="min"),
    """all_gather all_gather_invariant all_gather_reduced all_to_all pbroadcast ppermute ragged_all_to_all reduce_scatter
    unreduced_reduce_scatter""": Rule(is_kernel=True),
}
RULES = {name: rule for names, rule in _BY_NAMES.items() for name in names.split()}
