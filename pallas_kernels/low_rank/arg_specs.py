"""Legacy: defines calls of `split_tiles` and `join_tiles` on llama500m's matrices, and on some that no tile divides."""

from jax import ShapeDtypeStruct as Like

from pallas_kernels._arg_specs import Call
from pallas_kernels.low_rank.reference import width_of

# Name -> matrices, their sides, rank, bits, and whether exact values are added to the codes.
_CASES = {
    "mlp": (5, 4096, 1536, 80, 2, True),
    "embedding": (1, 32000, 1536, 80, 1, False),
    "odd_tail": (2, 100, 67, 10, 2, True),
    "narrow": (3, 70, 16, 2, 4, False),
}
SPLIT, JOIN = {}, {}
for _name, (_k, _long, _short, _rank, _bits, _plus) in _CASES.items():
    _known = [Like(shape, "float32") for shape in ((_k, _long, _rank), (_k, _short, _rank), (_k, 1, _short))]
    _rest = [Like((_k, _long, width_of(_short) * _bits // 8), "uint8"), Like((_k, _long, 1), "float32")]
    _rest += [Like((_k, _long, width_of(_short)), "float32")] * _plus
    SPLIT[_name] = Call((Like((_k, _long, _short), "float32"), *_known), {})
    JOIN[_name] = Call((*_known, Like((_k, _long), bool), Like((_k, _short), bool), *_rest), {"bits": _bits})
