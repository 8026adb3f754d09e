"""Every outer method and every codec, on each way to run them, against the NumPy float64 reference.

A block of a codec is a row of the one leaf here, so the reference need not know how fragments and islands cut a message.
The members of a swarm are compared with `make_round` in test_swarm.py and test_swarm_int4.py.
"""

import collections
import functools
import itertools
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
import scape_jax
from gasloc_jax._gossip import modulo
from tests.gasloc_jax.side_by_side import hadamard, make_mesh, stacked
from tests.helpers import TOLERANCES, long
from tests.reference import gossip as ref

pytestmark = pytest.mark.filterwarnings("ignore:the outer step is unstable")

W, ROWS, ROUNDS, RATE = 4, 16, 4, 0.5
# In gossip in int4 an entry that rounds the other way changes all. With this seed none is that near the edge of a level.
SEED = 0
FEW_BITS = ("int4", "int2", "int1")
NESTEROV, COPY = functools.partial(ref.Sgd, 0.95, 0.4, nesterov=True), functools.partial(ref.Sgd, 1.0)

# name -> (factory, its arguments, the reference's rule)
GOSSIP = {
    "gasloc": (gj.gasloc, {}, lambda: ref.Optax(NESTEROV, W)),
    "noloco": (gj.noloco, {}, lambda: ref.NoLoCo(0.7, 0.5, 0.7)),
    "mixed": (gj.nesterov_gossip, {"topology": gj.exponential()}, lambda: ref.NesterovGossip(0.95, 0.4, "mixed")),
    "local": (gj.nesterov_gossip, {"momentum": "local"}, lambda: ref.NesterovGossip(0.95, 0.4, "local")),
    "local_gossip": (gj.local_gossip, {"topology": gj.ring()}, lambda: ref.Optax(COPY, W)),
    "local_dadam": (gj.local_dadam, {"outer": optax.sgd(0.95, 0.4, True)}, lambda: ref.LocalDAdam(NESTEROV, W)),
    "dadam": (gj.dadam, {}, lambda: ref.LocalDAdam(COPY, W)),
}  # fmt: skip
MEANS = {
    "diloco": (gj.diloco, {}, lambda: ref.Optax(NESTEROV, W)),
    "local_sgd": (gj.local_sgd, {}, lambda: ref.Optax(COPY, W)),
    "mixed complete": (gj.nesterov_gossip, {"topology": gj.complete()}, GOSSIP["mixed"][2]),
}
SPARSE = {
    "spice": (
        gj.gasloc,
        {"payload_density": 64 / 4096},
        lambda: ref.Spice(lambda: ref.Sgd(1.0, 0.2, True), W, keep=64),
    )
}
METHODS = GOSSIP | MEANS | SPARSE
FAMILIES = (
    (GOSSIP, ("float32", "int8", "bfloat16", "int4")),
    (MEANS, ("float32", "int8", "bfloat16", *FEW_BITS)),
    (SPARSE, ("float32",)),  # test_spice.py has the codecs of its values
)
# name -> fragments, delay, devices of an island
WAYS = {
    "make_round": (1, 0, 1),
    "with_gossip": (1, 0, 1),
    "fragments on shared devices": (2, 0, 1),
    "late fragments on islands": (2, 1, 2),
}


def cases():
    """Each way gets every method and every codec, in other pairs than the way before it."""
    for (shift, way), (methods, codecs) in itertools.product(enumerate(WAYS), FAMILIES):
        for i in range(max(len(methods), len(codecs))):
            method, codec = list(methods)[i % len(methods)], codecs[(i + shift) % len(codecs)]
            # with_gossip runs the exchange of make_round on the same mesh.
            is_repeat = way == "make_round" and codec != "float32"
            yield pytest.param(way, method, codec, marks=[long] if is_repeat else [])


@functools.cache
def quantizer(codec):
    """Returns the function from rows to what their receiver decodes."""
    if codec == "int8":
        return lambda x: np.round(x / (step := np.abs(x).max(-1, keepdims=True) / 127 + 1e-30)) * step
    if codec in ("float32", "bfloat16"):
        return lambda x: x.astype(jnp.dtype(codec)).astype(float)
    payload = gj.make_payload(codec, 32)  # whose kernels have a reference of their own
    both_ways = jax.jit(lambda x: payload.decode(payload.encode(x.ravel())).reshape(x.shape))
    return lambda x: np.float64(both_ways(np.float32(x)))


class Quantized:
    """A rule of the reference for one fragment, whose messages pass through a codec with error feedback."""

    def __init__(self, rule, codec, averages, fragment, fragments, island):
        self.rule, self.codec, self.averages, self.fragments = rule, codec, averages, fragments
        self.rounds, self.residuals = itertools.count(fragment, fragments), collections.defaultdict(float)
        self.owns = (np.arange(ROWS) * fragments * island * W // ROWS % W == np.arange(W)[:, None])[..., None]

    def step(self, anchors, deltas, matrix):
        if self.averages:
            return self.rule.step(anchors, [{"w": self.mean(stacked(deltas)["w"])}] * W, matrix)
        round, messages = next(self.rounds), itertools.count()

        def mix(matrix, trees):
            y = stacked(trees)["w"]
            z = self.modulo(matrix, y, round) if self.codec == "int4" else self.mix(matrix, y, next(messages))
            return [{"w": x} for x in z]

        with mock.patch.object(ref, "mix", mix):
            return self.rule.step(anchors, deltas, matrix)

    def mix(self, matrix, y, message):
        q = quantizer(self.codec)(x := y + self.residuals[message])
        self.residuals[message] = x - q
        return y + np.tensordot(matrix, q, 1) - q

    def modulo(self, matrix, y, round):
        rotation = hadamard(modulo.SMALL) * np.asarray(modulo.random_signs(round))[: modulo.SMALL]
        parts = np.split(y.reshape(W, -1), self.fragments, 1)
        mixed = [ref._modulo_mix(matrix, x, rotation, modulo.sample_positions(modulo.SMALL)) for x in parts]
        return np.concatenate(mixed, 1).reshape(y.shape)

    def mean(self, deltas):
        """The owner of a row averages its own with the others' messages. Few bits feed back half, and not of the mean."""
        quantize, x = quantizer(self.codec), deltas + self.residuals[0]
        heard = np.where(self.owns, x, quantize(x))
        told = quantize(mean := heard.mean(0))
        self.residuals[0] = (
            (x - heard) / 2 if self.codec in FEW_BITS else x - heard + self.owns * W * (mean - told)
        )
        return told


def loss_fn(params, targets):
    return 0.5 * jnp.sum((params["w"] - targets.mean(0)) ** 2)


@jax.jit
def sgd_step(params, targets):
    return jax.tree.map(lambda w, g: w - RATE * g, params, jax.grad(loss_fn)(params, targets))


def by_library(way, outer, params, targets, steps):
    fragments, delay, island = WAYS[way]
    if way == "with_gossip":
        with jax.set_mesh(make_mesh(W)):
            step = gj.with_gossip(sgd_step, outer, steps[0])
            state = step.init(params)
            for round, i in itertools.product(targets, range(steps[0])):
                state = step(state, np.concatenate(round[:, i]))
        return np.asarray(state.inner["w"])
    # Two devices also send real messages. Which cases get them does not matter.
    devices = jax.devices()[: 2 if outer.mixer.payload.dtype == jnp.int8 else 1]
    mesh = gj.shared_mesh({"worker": W}, devices) if "shared" in way else make_mesh(W, island)
    inner = (
        optax.chain(scape_jax.all_reduce_gradients("data", None), optax.sgd(RATE))
        if island > 1
        else optax.sgd(RATE)
    )
    local_step = gj.make_local_step(loss_fn, inner)
    run = gj.make_round(local_step, outer, mesh, fragments=fragments, delay=min(delay, min(steps) - 1))
    state = run.init(params)
    for batches in targets:
        state, _ = run(state, batches, steps)
    copies = {(x.index[0].start, np.asarray(x.data).tobytes()) for x in state.params["w"].addressable_shards}
    assert len(copies) == len(dict(copies)), "the devices of an island hold other bits"
    return np.asarray(state.params["w"])


def by_reference(way, method, codec, pool, params, targets, steps):
    fragments, delay, island = WAYS[way]
    rules = [METHODS[method][2]() for _ in range(fragments)]
    if codec != "float32":
        rules = [Quantized(x, codec, method in MEANS, f, fragments, island) for f, x in enumerate(rules)]
    masks = [{"w": (np.arange(ROWS) * fragments // ROWS == f)[:, None]} for f in range(fragments)]
    inner = [ref.Sgd(RATE) for _ in range(W)]
    workers = ref.Workers([params] * W, inner, rules, masks, min(delay, min(steps) - 1))
    for t, means in enumerate(targets.mean(3, dtype=float)):
        matrix = pool.matrix(t // fragments if pool.in_turn else t)
        workers.round(lambda params, n, i, means=means: {"w": params["w"] - means[n, i]}, matrix, steps)
    return stacked(workers.params)["w"]


@pytest.mark.parametrize(("way", "method", "codec"), list(cases()))
def test_rounds_match_reference(way, method, codec):
    is_modulo, width = codec == "int4" and method in GOSSIP, 32 if codec in FEW_BITS else 4
    if is_modulo:  # smaller fragments are sent in float32
        width = WAYS[way][0] * modulo.SMALL // ROWS
    if method in SPARSE:  # a chunk for each fragment and device
        width = 1024
    factory, arguments, _ = METHODS[method]
    outer = factory(
        axis_name="worker",
        island_axis="data" if "islands" in way else None,
        payload_dtype=codec,
        payload_block_size=256 if is_modulo else width,
        **arguments,
    )
    rng = np.random.default_rng(SEED)
    params = {"w": rng.standard_normal((ROWS, width), np.float32)}
    targets = rng.standard_normal((ROUNDS, W, 3, 2, ROWS, width), np.float32)
    steps = [1] * W if method == "dadam" else [2] * W if way == "with_gossip" else [3, 2, 2, 3]
    found = by_library(way, outer, params, targets, steps)
    expected = by_reference(way, method, codec, outer.pool(W), params, targets, steps)
    if method in MEANS and "fragments" not in way:
        assert len({x.tobytes() for x in found}) == 1, "workers that average must agree to the bit"
    rtol, atol = np.sqrt(ROUNDS) * np.array(TOLERANCES["params"])
    rows_differ = ~np.isclose(found, expected, rtol, atol).all((0, 2))
    # An entry at the edge between two levels may round either way, which changes its block. A worker owns four rows.
    assert rows_differ.sum() <= (0 if codec == "float32" else 3), np.abs(found - expected).max((0, 2))


def test_every_outer_optimizer_has_a_row():
    factories = {
        x for x in vars(gj).values() if getattr(x, "__annotations__", {}).get("return") is gj.OuterOptimizer
    }
    assert factories == {factory for factory, _, _ in METHODS.values()}
