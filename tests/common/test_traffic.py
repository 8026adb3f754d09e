"""`traffic` reads from compiled programs the bytes that closed forms and sums by hand give."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import gasloc_jax
import scape_jax
from _scape_common.collectives import hlo_parser
from _scape_common.collectives.traffic import traffic
from tests.helpers import long, make_mesh

N = 4 * 64 * 4  # bytes of a device's part in the programs below


def shuffled_mesh(devices=None):
    devices = np.array(devices or jax.devices())
    return Mesh(devices[[3, 1, 2, 0, 7, 5, 6, 4]].reshape(4, 2), ("data", "model"))


def like(mesh, shape, *spec):
    return jax.ShapeDtypeStruct(shape, jnp.float32, sharding=NamedSharding(mesh, P(*spec)))


def lowered(body, mesh):
    mapped = jax.shard_map(body, mesh=mesh, in_specs=P("data"), out_specs=P("data"), check_vma=False)
    return jax.jit(mapped).lower(like(mesh, (16, 64), "data"))


def dense(x):
    return lax.psum(x, "data")


def shift(x):
    return lax.ppermute(x, "data", [(i, (i + 1) % 4) for i in range(4)])


def number(x):
    return x[0, 0].astype(jnp.int32)


# The body of a shard_map on 4 x 2 devices -> bytes over "data", the most over "data", bytes over "model". A worker of
# "data" has two devices, one of "model" four.
KNOWN = {
    "all-reduce": (dense, 2 * 1.5 * N, 2 * 1.5 * N, 0),
    "tuple": (lambda x: lax.psum((x, x[:2] * 2), "model"), 0, 0, 4 * 1.5 * N),
    "all-gather": (lambda x: lax.all_gather(x, "data"), 2 * 3 * N, 2 * 3 * N, 0),
    "reduce-scatter": (lambda x: lax.psum_scatter(x, "data", tiled=True), 2 * 0.75 * N, 2 * 0.75 * N, 0),
    "all-to-all": (lambda x: lax.all_to_all(x, "data", 0, 0), 2 * 0.75 * N, 2 * 0.75 * N, 0),
    "two axes": (lambda x: lax.psum(x, ("model", "data")), 1.75 * N, 1.75 * N, 1.75 * N),
    "busiest": (
        lambda x: lax.ppermute(x, "data", [(0, 1), (2, 2)]) + lax.ppermute(x * 2, "data", [(2, 3)]),
        2 * N, 2 * N, 0,
    ),
    "loops": (
        lambda x: lax.fori_loop(0, 5, lambda _, x: lax.fori_loop(0, 3, lambda _, x: shift(x) * 2, x), x),
        15 * 2 * N, 15 * 2 * N, 0,
    ),
    "switch of two": (lambda x: lax.switch(number(x), [dense, shift], x), 2 * N, 3 * N, 0),
    "switch of three": (lambda x: lax.switch(number(x), [shift, dense, lambda x: shift(x) * 2], x), 2 * N, 3 * N, 0),
    "cond": (lambda x: lax.cond(x[0, 0] > 0, shift, dense, x), 2 * N, 3 * N, 0),
    "only if true": (lambda x: lax.cond(x[0, 0] > 0, shift, jnp.sin, x), 2 * N, 2 * N, 0),
    "only if false": (lambda x: lax.cond(x[0, 0] > 0, jnp.sin, shift, x), 2 * N, 2 * N, 0),
}  # fmt: skip


def figures(t):
    return [t["data"], t.most("data"), t["model"]]


def by_the_compiler(mesh):
    """No shard_map: XLA chooses the collectives, and spells their groups in its short forms."""
    out = (NamedSharding(mesh, P()), NamedSharding(mesh, P("data")))
    step = jax.jit(lambda x, w: (x.sum(0), w), out_shardings=out)
    return step.lower(like(mesh, (16, 256), "data"), like(mesh, (16, 128), "data", "model"))


BY_THE_COMPILER = [2 * 1.5 * N, 2 * 1.5 * N, 4 * N]


@pytest.mark.parametrize("name", KNOWN)
def test_bytes_of_known_programs_match_hand_counts(name):
    body, *expected = KNOWN[name]
    assert figures(traffic(lowered(body, shuffled_mesh()).compile())) == expected


def test_compiler_inserted_collectives_are_counted():
    assert figures(traffic(by_the_compiler(shuffled_mesh()))) == BY_THE_COMPILER


def main():
    """Runs in the process that has the GPU compiler."""
    from scape_gasloc.simulate import gpu_compiler

    mesh = shuffled_mesh(gpu_compiler.devices(8))
    programs = {name: lowered(case[0], mesh) for name, case in KNOWN.items()}
    programs["compiler"] = by_the_compiler(mesh)
    programs["int4"] = lowered(lambda x: lax.all_gather(x.astype(jnp.int4), "data"), mesh)
    print(json.dumps({name: figures(traffic(program)) for name, program in programs.items()}))


@long
def test_gpu_programs_are_counted():
    """There collectives are asynchronous, a switch of two has a true and a false branch, and int4 travels packed."""
    from scape_gasloc.simulate import gpu_compiler

    if gpu_compiler.missing():
        pytest.skip("the GPU compiler is not complete: make gpu-compile")
    expected = {name: list(case[1:]) for name, case in KNOWN.items()}
    expected |= {"compiler": BY_THE_COMPILER, "int4": [6 * N / 8, 6 * N / 8, 0]}
    assert gpu_compiler.run("tests.common.test_traffic") == [expected]


def test_report_lists_each_collective():
    def body(x):
        x = lax.fori_loop(0, 5, lambda _, x: lax.psum(x, "model") * 2, x)
        return lax.switch(number(x), [dense, shift], x)

    t = traffic(lowered(body, shuffled_mesh()))
    assert [
        (c.kind, c.axes, c.operand_bytes, c.sent_bytes, c.times, c.branch, c.steady) for c in t.collectives
    ] == [
        ("all-reduce", ("model",), N, {"model": 4 * N}, 5, (), True),
        ("all-reduce", ("data",), N, {"data": 3 * N}, 1, ((0, 2),), False),
        ("collective-permute", ("data",), N, {"data": 2 * N}, 1, ((1, 2),), True),
    ]
    assert t.collectives[-1].source.endswith("ppermute")
    assert t["data", "model"] == 5 * N + N
    assert str(t).splitlines() == [
        "collective          axes   times  operand bytes  sent over data  sent over model",
        "all-reduce          model      5          5,120               0           20,480",
        "collective-permute  data       1          1,024           2,048                0  branch 2 of 2",
        "steady step                                               2,048           20,480",
        "most in any step                                          3,072           20,480",
    ]


def test_a_loop_of_unknown_length_is_said_to_be_one():
    t = traffic(lowered(lambda x: lax.while_loop(lambda x: x[0, 0] < 1, dense, x), shuffled_mesh()))
    assert t["data"] == 3 * N and [c.times for c in t.collectives] == [None]
    assert "unknown length, counted once" in str(t)


def test_the_mesh_of_the_argument_then_of_the_context_then_of_the_program():
    mesh = shuffled_mesh()
    compiled = lowered(dense, mesh).compile()
    # The same devices in another order: each group of the program is a row of this mesh.
    turned = Mesh(mesh.devices.T, ("rows", "columns"))
    with jax.set_mesh(turned):
        assert (traffic(compiled)["rows"], traffic(compiled)["columns"]) == (0, 3 * N)
        assert traffic(compiled, mesh)["data"] == traffic(compiled, mesh.abstract_mesh)["data"] == 3 * N


def test_nnx_step_is_counted():
    mesh = make_mesh(4)
    model = nnx.Linear(64, 32, rngs=nnx.Rngs(0))
    step = nnx.jit(nnx.grad(lambda model, x: jnp.sum(model(x) ** 2)))
    program = step.lower(model, like(mesh, (16, 64), "data"))
    assert traffic(program)["data"] == traffic(program.compile(), mesh)["data"] == 1.5 * 4 * 65 * 32


def test_errors_say_what_to_pass():
    compiled = lowered(dense, shuffled_mesh()).compile()
    with pytest.raises(TypeError, match=r"lower\(\*arguments\)\.compile\(\)"):
        traffic(jax.jit(jnp.sin))
    with pytest.raises(TypeError, match="Mesh, got str"):
        traffic(compiled, "data")
    with pytest.raises(ValueError, match="name no mesh"):
        traffic(jax.jit(jnp.sin).lower(1.0))
    for other in (make_mesh(4), make_mesh(4).abstract_mesh):
        with pytest.raises(ValueError, match="8 devices that are not those of the mesh"):
            traffic(compiled, other)
    with pytest.raises(KeyError, match=r"no axis 'batch'. Use one of \('data', 'model'\)"):
        traffic(compiled)["batch"]
    with pytest.raises(ValueError, match="cannot be read"):
        hlo_parser.parse_replica_groups("replica_groups=rings(2)", 4)


@pytest.mark.parametrize(
    ("spelling", "groups"),
    [
        ("{}", [[0, 1, 2, 3, 4, 5, 6, 7]]),
        ("{{0,2},{1,3}}", [[0, 2], [1, 3]]),
        ("[2,4]<=[8]", [[0, 1, 2, 3], [4, 5, 6, 7]]),
        ("[2,4]<=[4,2]T(1,0)", [[0, 2, 4, 6], [1, 3, 5, 7]]),
        ("mesh['a'=2,'b'=2,'c'=2] {'a','c'}", [[0, 1, 4, 5], [2, 3, 6, 7]]),
        ("mesh['a'=2,'b'=1,'c'=4], device_ids=([4,2]T(1,0)) {'a'}", [[0, 1], [2, 3], [4, 5], [6, 7]]),
        ("mesh['a'=2,'b'=2], device_ids=(3,0,1,2) {'b'}", [[3, 0], [1, 2]]),
        ("mesh['a'=8] {'a':(2)2}", [[0, 2], [1, 3], [4, 6], [5, 7]]),
    ],
)
def test_replica_group_formats_are_parsed(spelling, groups):
    found = hlo_parser.parse_replica_groups(
        f"%x), channel_id=1, replica_groups={spelling}, dimensions={{0}}", 8
    )
    assert list(map(list, found)) == groups


def test_hlo_types_have_the_right_sizes():
    sizes = {
        "s4[7]{0:E(4)}": 4, "s4[7]{0}": 7, "pred[3]": 3, "f8e4m3fn[2,3]{1,0}": 6, "c64[]": 8, "token[]": 0,
        "(bf16[8,2]{1,0:T(8,128)(2,1)}, /*index=1*/(u32[], f4e2m1fn[8]{0:E(4)}))": 40,
    }  # fmt: skip
    assert {name: hlo_parser.type_bytes(name) for name in sizes} == sizes


PARAMS = {"w": jnp.ones((256, 512)), "v": jnp.ones((512, 256)), "b": jnp.ones(256)}
OPTIMIZERS = {
    "scape": lambda: scape_jax.scape(1e-3, density=0.1, axis_name="data"),
    "warm-up": lambda: scape_jax.scape(
        1e-3, density=0.01, rule="paper", density_warmup_steps=8, axis_name="data"
    ),
    "sharded": lambda: scape_jax.scape(1e-3, density=0.1, sharded=True, axis_name="data"),
    "onebit": lambda: scape_jax.onebit(1e-3, axis_name="data"),
    "adamw": lambda: scape_jax.adamw(1e-3, axis_name="data"),
}


def loss_fn(params, x):
    return jnp.mean((jnp.tanh(x @ params["w"]) @ params["v"] + params["b"][None]) ** 2)


def of_train_step(name, mesh, final, **options):
    step = scape_jax.make_train_step(loss_fn, OPTIMIZERS[name](), mesh, **options)
    return step, traffic(
        step.lower(step.place(PARAMS), step.init(PARAMS), jnp.ones((8, 256)), final=final), mesh
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "final"),
    [*((name, False) for name in OPTIMIZERS), ("warm-up", True)],
)
def test_train_steps_send_their_wire_bytes(name, final):
    step, t = of_train_step(name, make_mesh(4), final)
    assert t["data"] == step.wire_bytes().total_bytes
    if name == "warm-up":
        assert t.most("data") == step.wire_bytes(None if final else 1).total_bytes


@long
@pytest.mark.parametrize(
    ("name", "final"), [("scape", False), ("scape", True), ("onebit", True), ("adamw", False)]
)
def test_sharded_train_steps_send_their_wire_bytes(name, final):
    mesh = Mesh(np.array(jax.devices()[:4]).reshape(2, 2), ("data", "model"))
    specs = {"w": P(None, "model"), "v": P("model"), "b": P()}
    step, t = of_train_step(name, mesh, final, param_specs=specs)
    assert t["data"] == step.wire_bytes().total_bytes
    assert t["model"] > 0


OUTER = {
    "pairs": lambda: gasloc_jax.gasloc(axis_name="worker"),
    "ring": lambda: gasloc_jax.gasloc(topology=gasloc_jax.ring(), axis_name="worker"),
    "int8": lambda: gasloc_jax.gasloc(payload_dtype=jnp.int8, axis_name="worker"),
    "diloco": lambda: gasloc_jax.diloco(axis_name="worker"),
}


@long
@pytest.mark.parametrize("name", OUTER)
def test_rounds_send_their_wire_bytes(name):
    local_step = gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1))
    one_round = gasloc_jax.make_round(local_step, OUTER[name](), make_mesh(4, "worker"))
    t = traffic(one_round.lower(one_round.init(PARAMS), one_round.place(np.ones((4, 3, 2, 256), np.float32))))
    assert t["worker"] == t.most("worker") == one_round.wire_bytes(PARAMS)


def test_a_step_that_updates_references_is_counted_like_one_that_returns_its_weights():
    def returning(w, x):
        return w - jax.grad(lambda w: jnp.mean((x @ w) ** 2))(w)

    def in_place(ref, x):
        ref[...] = returning(ref[...], x)
        return x.sum(1)

    with jax.set_mesh(make_mesh(4)):
        w, x = jax.device_put((np.eye(8, dtype=np.float32), np.ones((8, 8), np.float32)), (P(), P("data")))
        sent = [
            traffic(jax.jit(fn).lower(y, x))["data"] for fn, y in ((returning, w), (in_place, jax.new_ref(w)))
        ]
    assert sent[0] == sent[1] > 0
