"""Masked means and sums, as people write them, come out as they do of the whole batch, or with a warning."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import scape_jax
from tests.helpers import assert_close, long, marked_long
from tests.scape_jax.own_steps import mesh_of
from tests.scape_jax.test_value_and_grad import assert_as_jax, ours

draw = np.random.default_rng(0).standard_normal
W = draw((8, 8), np.float32)
# The first worker has no target, nor has one micro-batch of the third.
BATCH = {"x": draw((8, 6, 8), np.float32), "mask": np.arange(6) < np.array([0, 0, 6, 5, 0, 1, 6, 3])[:, None]}


def errors(w, batch):
    return jnp.mean((batch["x"] @ w - batch["x"]) ** 2, -1)


def masked(mean):
    return lambda w, batch: mean(errors(w, batch), batch["mask"])


def plain(e, m):
    return (e * m).sum() / m.sum()


def in_chunks(e, m):
    add = lambda sums, part: ((sums[0] + (part[0] * part[1]).sum(), sums[1] + part[1].sum()), None)  # noqa: E731
    total, count = jax.lax.scan(add, (0.0, 0), (e.reshape(-1, 3), m.reshape(-1, 3)))[0]
    return total, count


MEANS = {
    "plain": plain,
    "bounded, with fewer targets than workers": lambda e, m: (
        (e * m)[:, 5].sum() / jnp.maximum(m[:, 5].sum(), 1)
    ),
    "two terms and an unmasked one": lambda e, m: plain(e, m) + plain(e**2, ~m) + e.mean(),
    "in a jit": jax.jit(plain),
    "for each row": lambda e, m: jnp.mean((e * m).sum(1) / (m.sum(1) + 1)),
    "for each row, in Python": lambda e, m: (
        sum(plain(x, ~y | y) * y[0] for x, y in zip(e, m, strict=True)) / len(e)
    ),
    "for each row, in a loop": lambda e, m: jax.lax.map(
        lambda x: (x[0] * x[1]).sum() / (x[1].sum() + 1), (e, m)
    ).mean(),
    "for each position": lambda e, m: jnp.mean((e * m).sum(0) / m.sum(0)),
    "epsilon": lambda e, m: jnp.sum(e * m) * (1 / (jnp.sum(m) + 1e-8)),
    "power": lambda e, m: jnp.sum(e * m) * jnp.reciprocal(m.sum(dtype=jnp.float32)),
    "where": lambda e, m: jnp.mean(e, where=m),
    "average": lambda e, m: jnp.average(e, weights=m),
    "two means": lambda e, m: jnp.mean(e * m) / jnp.mean(m),
    "weights": lambda e, m: jnp.sum(e * (m / m.sum(keepdims=True))),
    "lengths": lambda e, m: jnp.vdot(e, m) / jnp.clip(jnp.count_nonzero(m, axis=1).sum(), 1),
    "float power": lambda e, m: jnp.sum(e * m) * m.sum() ** -1.0,
    "stacked": lambda e, m: (
        jnp.stack([(e * m).sum(), (e * ~m).sum()]) / jnp.stack([m.sum(), (~m).sum()])
    ).sum(),
    "added in Python": lambda e, m: (e * m).sum() / sum(row.sum() for row in m),
    "without NaN": lambda e, m: jnp.nan_to_num(plain(e, m)),
    "guarded": lambda e, m: (e * m).sum() / jnp.where(m.sum() == 0, 1, m.sum()),
}


@pytest.mark.parametrize("accumulate", [1, pytest.param(2, marks=long)])
@pytest.mark.parametrize("name", marked_long(MEANS, *list(MEANS)[6:]))
def test_a_masked_mean_matches_the_global_batch(name, accumulate):
    with jax.set_mesh(mesh_of()):
        sent = assert_as_jax(masked(MEANS[name]), W, BATCH, accumulate=accumulate)
    assert sent["data"] <= (6 if name.startswith("for each row") else 48), "the loss, and the counts"


@pytest.mark.parametrize("kind", marked_long(["auto", "explicit"], "explicit"))
def test_masked_mean_works_with_sharding_annotations(kind):
    constrain = jax.reshard if kind == "explicit" else jax.lax.with_sharding_constraint
    with jax.set_mesh(mesh_of(kind, data=4, model=2)):
        batch = jax.device_put(BATCH, P("data"))
        assert_as_jax(masked(lambda e, m: plain(constrain(e, P("data")), m)), W, batch)


@pytest.mark.parametrize("check_vma", [False, True])
def test_masked_mean_works_inside_shard_map(check_vma):
    def of_worker(w, batch):
        loss, grad = ours(masked(plain))(w, batch)
        return loss, jax.lax.pmean(grad, "data")

    mapped = jax.shard_map(
        of_worker, mesh=mesh_of(), in_specs=(P(), P("data")), out_specs=P(), check_vma=check_vma
    )
    assert_close(jax.jit(mapped)(W, BATCH), jax.jit(jax.value_and_grad(masked(plain)))(W, BATCH), "model")


@long
def test_masked_mean_works_with_per_worker_random_masks():
    def loss_fn(model, rngs, batch):
        chosen = rngs.bernoulli(0.5, batch["mask"].shape) & batch["mask"]
        return plain(model(batch["x"])[..., 0] ** 2, chosen), chosen

    with jax.set_mesh(mesh_of()):
        model = nnx.Linear(8, 1, rngs=nnx.Rngs(0))
        (loss, chosen), _ = ours(loss_fn, has_aux=True)(model, nnx.Rngs(1), BATCH)
        assert_close(loss, plain(model(BATCH["x"])[..., 0] ** 2, chosen), "model")


TOLD = {
    "in a scan": lambda e, m: jnp.divide(*in_chunks(e, m)),
    "in a fori_loop": lambda e, m: (e * m).sum() / jax.lax.fori_loop(0, 6, lambda t, n: n + m[:, t].sum(), 0),
    "by segments": lambda e, m: (e * m).sum() / jax.ops.segment_sum(m.ravel() * 1.0, m.ravel() * 0, 1)[0],
    "under remat": jax.checkpoint(plain),
    "in a branch": lambda e, m: jax.lax.cond(m.any(), plain, lambda e, m: 0.0, e, m),
    "a bounded mean": lambda e, m: jnp.mean(e * m) / jnp.maximum(jnp.mean(m), 0.1),
    "of so many rows only": lambda e, m: plain(e.reshape(12), m.reshape(12)),
    "by the model": lambda e, m: plain(e, e > 5),
}


@pytest.mark.parametrize("name", TOLD)
def test_a_count_that_cannot_be_reached_names_batch_weight(name):
    with jax.set_mesh(mesh_of()), pytest.warns(UserWarning, match="loss_fn.batch_weight = ") as told:
        jax.eval_shape(ours(masked(TOLD[name])), W, BATCH)
    assert told[0].filename == __file__


FULL = BATCH | {"mask": BATCH["mask"] | (np.arange(6) < 2)}


def of_each_worker(fn):
    parts = jax.tree.map(lambda x: x.reshape(4, 2, *x.shape[1:]), FULL)
    return jax.tree.map(lambda x: x.mean(0), jax.vmap(lambda part: fn(W, part))(parts))


def test_batch_statistics_with_a_mask_stay_local():
    def loss_fn(w, batch):
        e, m = errors(w, batch) + 30, batch["mask"]
        return jnp.mean(jnp.cos((e - plain(e, m)) / jnp.sqrt(plain(e**2, m) - plain(e, m) ** 2)))

    with jax.set_mesh(mesh_of()):
        loss, _ = jax.jit(ours(loss_fn))(W, FULL)
    assert_close(loss, of_each_worker(loss_fn), "bf16")


def test_logged_functions_of_a_masked_mean_stay_local():
    def loss_fn(w, batch):
        e = errors(w, batch)
        loss = plain(e, batch["mask"])
        return loss, (jnp.exp(loss / 8), plain(e, e > 1), loss * batch["mask"].sum())

    with jax.set_mesh(mesh_of()):
        (loss, aux), _ = jax.jit(ours(loss_fn, has_aux=True))(W, FULL)
    whole, own = loss_fn(W, FULL), of_each_worker(loss_fn)[1]
    assert_close((loss, aux), (whole[0], (*own[:2], whole[1][2])), "model")


@long
@pytest.mark.parametrize("how", ["weighted by hand", "a fixed divisor", "so many rows only"])
def test_what_was_written_for_pmap_stays_right(how):
    def loss_fn(w, batch):
        e, m = errors(w, batch), batch["mask"]
        if how == "so many rows only" and len(e) != 2:
            raise RuntimeError("another number of rows")
        share = m.sum() / jax.lax.pmean(m.sum(), "data")
        loss = plain(e, m) * share if how == "weighted by hand" else e.sum() / 12
        return loss, loss

    parts = jax.tree.map(lambda x: x.reshape(4, 2, *x.shape[1:]), FULL)
    (loss, aux), _ = jax.pmap(ours(loss_fn, has_aux=True), "data", in_axes=(None, 0))(W, parts)
    wanted = plain(errors(W, FULL), FULL["mask"]) if how == "weighted by hand" else errors(W, FULL).mean()
    assert_close([np.asarray(x)[0] for x in (loss, aux)], [wanted] * 2, "model")


@long
def test_micro_batches_of_rows_that_are_sharded_inside_the_workers():
    with jax.set_mesh(mesh_of("explicit", data=2, fsdp=2)):
        assert_as_jax(masked(plain), W, jax.device_put(BATCH, P(("data", "fsdp"))), accumulate=2)


def test_the_advice_works_and_sums_stay_sums():
    def loss_fn(w, batch):
        total, count = in_chunks(errors(w, batch), batch["mask"])
        return total / count, {"total": total, "count": count}

    loss_fn.batch_weight = lambda batch: jnp.sum(batch["mask"])
    with jax.set_mesh(mesh_of()):
        assert_as_jax(loss_fn, W, BATCH, has_aux=True)


def test_make_train_step_warns_of_a_masked_mean():
    step = scape_jax.make_train_step(masked(plain), scape_jax.adams(1e-3, axis_name="data"), mesh_of())
    with pytest.warns(UserWarning, match="loss_fn.batch_weight = "):
        step.lower(W, step.abstract_state(W), BATCH)


@pytest.mark.parametrize("accumulate", [1, pytest.param(2, marks=long)])
def test_sums_are_distinguished_from_means(accumulate):
    def loss_fn(w, batch):
        e, m = errors(w, batch), batch["mask"].astype(jnp.float32)
        loss = plain(e, m)
        sums = [
            (e * m).sum(),
            m.sum(),
            e.sum(0),
            e.T @ m,
            e.sum() / 48,
            e.mean() * len(e),
            jnp.zeros(2).at[(e > 5).astype(int)].add(m),
            sum(e[:, 0]),
        ]
        means = [e.sum() * (0.5 / len(e)), e.mean(0), plain(e > 5, m), jnp.stack(list(e)).mean()]
        return loss, (
            sums,
            means,
            e.sum() / jnp.prod(jnp.array(e.shape)),
            jnp.sum(w**2),
            e.max(),
            e.min(0),
            batch["mask"].sum(1).max(),
        )

    with jax.set_mesh(mesh_of()):
        assert_as_jax(loss_fn, W, BATCH, has_aux=True, accumulate=accumulate)


WEIGHTS = {
    "the batch's arguments": lambda a, b: b.sum(),
    "one name": lambda mask: mask.sum(),
    "with None": lambda a, b, c: c.sum(),
    "by name": lambda x, positions=None, mask=None: mask.sum(),
}


@pytest.mark.parametrize("name", [*WEIGHTS, "too few"])
def test_batch_weight_receives_none_arguments(name):
    def loss_fn(w, x, positions, mask):
        return jax.checkpoint(plain)(errors(w, {"x": x}), mask)

    loss_fn.batch_weight = WEIGHTS.get(name, lambda a: a.sum())
    with jax.set_mesh(mesh_of()):
        if name in WEIGHTS:
            assert_as_jax(loss_fn, W, BATCH["x"], None, BATCH["mask"])
        else:
            with pytest.raises(TypeError, match=r"batch_weight has the signature .* \[1, 3\]"):
                ours(loss_fn)(W, BATCH["x"], None, BATCH["mask"])
