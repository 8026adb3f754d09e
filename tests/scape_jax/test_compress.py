"""`compress` on given gradients: against the reference and the plain form, and what it promises of any gradient."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import scape_jax
from pallas_kernels import _dispatch
from scape_jax import plain
from scape_jax._compress.layout import cost
from tests.helpers import assert_bit_equal, long, make_mesh
from tests.pallas_kernels.triton_on_cpu import needs_triton
from tests.reference import compress as reference_compress
from tests.scape_jax.compress_cases import assert_nearly_all_close, gradients
from tests.scape_jax.side_by_side import kernels_in

SHAPE = (4, 1, 96, 64)


@functools.cache
def compiled(workers, bits, implementation=None):
    """(init, update) for gradients with a leading axis of workers. Each worker's result comes back, too."""
    tx, mesh = scape_jax.compress("data", bits, implementation=implementation), make_mesh(workers)

    def init(grads):
        return scape_jax.resize_workers(
            scape_jax.compress(None).init(jax.tree.map(lambda g: g[0], grads)), workers
        )

    def on_worker(grads, state):
        means, state = tx.update(jax.tree.map(lambda g: g[0], grads), state)
        return jax.tree.map(lambda x: x[None], means), state

    @jax.jit
    def update(grads, state):
        specs = P("data"), scape_jax.state_specs(state)
        return jax.shard_map(on_worker, mesh=mesh, in_specs=specs, out_specs=specs)(grads, state)

    return jax.jit(init), update


def run(steps, bits=2, state=None, **options):
    """(the result of each step, the last state); all workers must get the same bits."""
    init, update = compiled(len(jax.tree.leaves(steps[0])[0]), bits, **options)
    state, results = jax.device_get(init(steps[0])) if state is None else state, []
    for grads in steps:
        means, state = jax.device_get(update(grads, state))
        assert all(x[0].tobytes() == y.tobytes() for x in jax.tree.leaves(means) for y in x)
        results.append(jax.tree.map(lambda x: x[0], means))
    return results, state


def memory_of(reference):
    arrays = reference.across, reference.down, reference.power
    return np.concatenate([x.reshape(len(x), -1) for x in arrays], axis=1).ravel()


def take_over(reference, state):
    """So that one code that fell on the other side does not lead the two apart."""
    memory, start = np.float64(state.memory).reshape(len(reference.power), -1), 0
    for x in (reference.across, reference.down, reference.power):
        x[:] = memory[:, start : (start := start + x[0].size)].reshape(x.shape)
    reference.residual = np.float64(state.residual)


@pytest.mark.parametrize(
    ("shape", "bits"),
    [
        (SHAPE, 2),
        ((3, 2, 70, 37), 1),  # rows and shares are filled
        pytest.param((2, 3, 1400, 256), 2, marks=long),
        ((8, 1, 130, 8), 4),  # no strong direction of the shorter side
    ],
)
def test_xla_matches_reference(shape, bits):
    follow_the_reference(shape, bits)


@needs_triton
@pytest.mark.parametrize(
    ("shape", "bits", "count"),
    [
        *(((2, 1, 70, 37), bits, 2) for bits in (1, 2, 4)),
        pytest.param((3, 2, 70, 37), 1, 8, marks=long),
        pytest.param((2, 1, 130, 8), 4, 8, marks=long),
    ],
)
def test_triton_matches_reference(shape, bits, count):
    with _dispatch.interpret_mode():
        follow_the_reference(shape, bits, count, implementation="triton")
        init, update = compiled(shape[0], bits, implementation="triton")
        grads = gradients(shape, 1)[0]
        assert kernels_in(update.lower(grads, jax.device_get(init(grads))))


def follow_the_reference(shape, bits, count=8, **options):
    reference, state, steps = reference_compress.Compress(shape, bits), None, gradients(shape, 8)
    steps[:, :, :, 5] = 0
    steps[4] *= 100
    steps[5, 1, 0, 7, 2] = np.inf
    steps[6:, :, :, 9] /= 1000  # a row that becomes inactive
    for grads in steps[:count]:
        (mean,), state = run([grads], bits, state, **options)
        assert_nearly_all_close(mean, reference.step(grads))
        assert_nearly_all_close(state.residual, reference.residual)
        assert np.linalg.norm(state.memory - memory_of(reference)) < 0.01 * np.linalg.norm(state.memory)
        assert state.usual_norm == pytest.approx(reference.usual_norm, rel=1e-5)
        take_over(reference, state)
        reference.count += 2  # so as to reach steps without a refresh
        state = state._replace(count=state.count + np.int32(2))


@pytest.mark.parametrize("bits", [1, pytest.param(2, marks=long)])
def test_plain_version_matches_reference(bits):
    reference, step = (
        reference_compress.Compress(SHAPE, bits),
        jax.jit(plain.compress_step, static_argnames="bits"),
    )
    own = lambda: [reference.residual[:, 0], reference.across[0], reference.down[0]]  # noqa: E731
    first, *steps = gradients(SHAPE, 4)
    reference.step(first)  # seeds the sketches
    for grads in steps:
        mean, residual, *memory = step(*map(np.float32, own()), grads[:, 0], bits=bits)
        assert_nearly_all_close(mean, reference.step(grads)[0])
        assert_nearly_all_close(residual, own()[0])
        for found, wanted in zip(memory, own()[1:], strict=True):
            assert np.linalg.norm(found - wanted) <= 0.03 * np.linalg.norm(wanted)  # it has no probe


def error_of(mean, grads):
    return np.linalg.norm(mean - grads.mean(0)) / np.linalg.norm(grads.mean(0))


def test_subspace_is_learned_and_error_feedback_loses_nothing():
    steps = gradients(SHAPE, 30)
    means, state = run(steps)
    assert error_of(means[0], steps[0]) > 0.35 > 0.25 > error_of(means[-1], steps[-1])
    np.testing.assert_allclose(np.sum(means, 0) + state.residual.mean(0), steps.mean(1).sum(0), atol=1e-5)


def test_the_residual_of_a_steady_gradient_stays_small():
    grads = gradients(SHAPE, 1)[0]
    grads[0, 0, 3, 7] = 10.0
    means, state = run([grads] * 100)
    assert np.linalg.norm(state.residual) < np.linalg.norm(grads)
    assert error_of(np.mean(means, 0), grads) < 0.01


def test_rows_and_columns_without_a_gradient_stay_zero():
    steps = gradients(SHAPE, 6)
    steps[..., 10:20, :] = steps[..., 3] = 0
    steps[4, 2, 0, 12, 4:] = 0.01  # one worker meets a rare token
    means, _ = run(steps)
    for t, mean in enumerate(means):
        assert list(np.flatnonzero(~mean[0].any(1))) == [i for i in range(10, 20) if i != 12 or t < 4]
        assert list(np.flatnonzero(~mean[0].any(0))) == [3]


@long
def test_gradients_of_zero_for_a_long_time_change_nothing_later():
    steps = gradients(SHAPE, 12)
    means, _ = run([0 * steps[0]] * 300 + list(steps))
    assert not np.any(means[:300]) and error_of(means[-1], steps[-1]) < 0.25


@pytest.mark.parametrize("bad", [np.nan, -np.inf, 1e30])
def test_a_non_finite_entry_stays_in_its_place_and_drops_the_residual(bad):
    steps = gradients(SHAPE, 8)
    spoiled = steps.copy()
    spoiled[-1, 2, 0, 90, 1] = bad
    (*_, mean), state = run(spoiled)
    assert np.argwhere(np.isnan(mean)).tolist() == [[0, 90, 1]]
    assert error_of(np.nan_to_num(mean), steps[-1]) < 0.25
    assert np.isnan(state.stats.grad_norm) and np.isfinite(state.memory).all() and not state.residual.any()


def test_the_step_after_overflows_is_exact_at_the_new_loss_scale():
    steps = gradients(SHAPE, 16)
    steps[10:15, 1], steps[15] = np.inf, steps[15] / 32
    assert error_of(run(steps)[0][-1], steps[-1]) < 0.2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "weak", [np.s_[..., :48, :], np.s_[..., :32], np.s_[..., ::2]], ids=["rows", "columns", "odd"]
)
@pytest.mark.parametrize("since", [20, 0])
def test_strong_lines_never_swamp_those_that_are_1000_times_weaker(weak, since):
    steps, weights = gradients(SHAPE, 40), np.full(SHAPE[2:], 1000, np.float32)
    weights[weak] = 1
    steps[since:] *= weights
    means = np.array(run(steps)[0])[weak]
    errors = list(map(error_of, means, steps[weak], strict=True))
    assert errors[0] < 0.5 and np.mean(errors[-10:]) < 0.5
    assert np.linalg.norm(means) == pytest.approx(
        np.linalg.norm(steps[weak].mean(1)), rel=0.1
    )  # Adam's second moment


@long
def test_a_wide_matrix_gets_the_transposed_result():
    steps = gradients(SHAPE, 2)
    (tall, before), (wide, after) = run(steps), run(steps.mT)
    assert_nearly_all_close(wide[-1].mT, tall[-1])
    assert_nearly_all_close(after.residual.mT, before.residual)


@pytest.mark.parametrize("workers", [1, 4])
def test_the_step_after_a_spike_is_sound(workers):
    steps = gradients(SHAPE, 12)
    steps[10, :workers] *= 1e6
    means, _ = run(steps)
    assert error_of(means[10], steps[10]) < 0.25 and error_of(means[11], steps[11]) < 0.25


@pytest.mark.parametrize("power", [-40, 40])
def test_compression_is_scale_invariant(power):
    steps, factor = gradients(SHAPE, 2), np.float32(2.0**power)
    assert_nearly_all_close(run(factor * steps)[0][-1] / np.float64(factor), run(steps)[0][-1])


def test_single_worker_gets_its_gradient_plus_the_residual():
    steps = gradients(SHAPE, 3)
    _, state = run(steps[:1])
    means, _ = run(steps[1:, :1], state=scape_jax.resize_workers(state, 1))
    np.testing.assert_allclose(means[0], steps[1, 0] + state.residual.mean(0), atol=1e-7)
    assert_bit_equal(means[1], steps[2, 0])


def test_a_vector_beside_a_matrix_is_averaged_exactly():
    matrices = gradients(SHAPE, 1)[0]
    (means,), _ = run([{"w": matrices, "bias": matrices[:, 0, 0]}])
    np.testing.assert_allclose(means["bias"], matrices[:, 0, 0].mean(0), atol=1e-7)


MODEL = {
    "embed": (1000, 40),
    "head": (40, 1000),
    "bytes": (32, 200),
    "layers": {"mlp": (3, 64, 128), "norm": (3, 128)},
    "conv": (3, 3, 64, 64),
    "thin_conv": (3, 3, 16, 32),
    "patches": (8, 8, 3, 64),
    "query": {"kernel": (128, 4, 32)},
    "heads": (128, 4, 32),
    "lora_a": (3, 256, 8),
    "bias": (77,),
    "empty": (0, 4),
    "temperature": (),
}


def like(shapes, *lead):
    is_shape = lambda x: isinstance(x, tuple)  # noqa: E731
    return jax.tree.map(
        lambda shape: jax.ShapeDtypeStruct((*lead, *shape), jnp.float32), shapes, is_leaf=is_shape
    )


@long
def test_every_parameter_shape_is_exchanged():
    rng = np.random.default_rng(0)
    steps = [
        jax.tree.map(lambda x: rng.standard_normal(x.shape, np.float32), like(MODEL, 3)) for _ in range(3)
    ]
    means, state = run(steps)
    found = jax.tree.map(lambda e, *x: sum(x) + e.mean(0), state.residual, *means)
    jax.tree.map(lambda x, *g: np.testing.assert_allclose(x, sum(g).mean(0), atol=1e-4), found, *steps)
    for (path, mean), grads in zip(
        jax.tree.leaves_with_path(means[0]), jax.tree.leaves(steps[0]), strict=True
    ):
        if mean.size:
            is_whole = path[-1].key in ("norm", "bias", "temperature")
            assert error_of(mean, grads) < 1e-6 if is_whole else 0.2 < error_of(mean, grads) < 0.5, path
    assert cost(like(MODEL), True).state_bytes == sum(
        4 * x.size for x in jax.tree.leaves((state.memory, means[0]))
    )


@pytest.mark.sampled
@pytest.mark.parametrize(("shapes", "bits", "least"), [({"embed": (256_000, 2048)}, 1, 29), (MODEL, 2, 10)])
def test_two_collectives_carry_the_bytes_of_the_closed_form(shapes, bits, least):
    init, update = compiled(8, bits)
    grads = like(shapes, 8)
    found = scape_jax.collective_operand_bytes(update, grads, jax.eval_shape(init, grads))
    sent = scape_jax.wire_bytes(like(shapes), num_workers=8, method="compress", bits=bits)
    assert [found[f"num_{x}"] for x in ("all_reduce", "reduce_scatter", "all_gather")] == [0, 1, 1]
    assert found["reduce_scatter"] == 8 * found["all_gather"] == 8 * sent.total_bytes / 14
    assert sent.ratio > least


@pytest.mark.parametrize(
    ("name", "shape", "is_compressed"),
    [
        ("norm1/linear/kernel", (64, 384), True),
        ("norm1.linear.weight", (28, 1536, 256), True),
        ("layers/input_layernorm/weight", (28, 1536), False),
        ("layers/lora_b", (28, 1536), True),
    ],
)
def test_only_stacked_vectors_are_told_by_their_name(name, shape, is_compressed):
    assert (
        scape_jax.wire_bytes(like({name: shape}), num_workers=4, method="compress").ratio > 8
    ) == is_compressed


@pytest.mark.parametrize("bits", [0, 3, 2.0, True, "2"])
def test_other_bits_are_refused(bits):
    with pytest.raises(ValueError, match="bits must be 1, 2 or 4"):
        scape_jax.compress(bits=bits)


def test_an_implementation_that_it_does_not_have_is_refused():
    with pytest.raises(ValueError, match="None, 'xla' or 'triton' for compress, got 'pallas'"):
        scape_jax.compress(implementation="pallas")
