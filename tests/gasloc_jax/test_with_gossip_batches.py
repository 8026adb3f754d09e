"""`with_gossip` returns the unchanged step's results for masked batches, and refuses a loop over the axis that it splits."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import mesh_of
from tests.gasloc_jax.test_with_gossip_results import WORKERS, draw, gossip, loss_of, mesh  # noqa: F401
from tests.helpers import assert_close, long, marked_long

W, X = draw(4), draw(8, 6, 4, seed=1)
MASK = np.arange(6) < np.array([6, 5, 0, 0, 1, 0, 3, 6])[:, None]  # the second worker has no targets


def in_chunks(errors, mask):
    add = lambda sums, x: ((sums[0] + (x[0] * x[1]).sum(), sums[1] + x[1].sum()), None)  # noqa: E731
    total, count = lax.scan(add, (0.0, 0), (errors.T, mask.T))[0]
    return total / count


MEANS = {
    "plain": lambda errors, mask: (errors * mask).sum() / mask.sum(),
    "on the rows": lambda errors, mask: (errors * (mask / mask.sum())).sum(),
    "where": lambda errors, mask: errors.mean(where=mask),
    "maximum": lambda errors, mask: (errors * mask).sum() / jnp.maximum(mask.sum(), 1),
    "reciprocal": lambda errors, mask: jnp.vdot(errors, mask) * (1 / mask.sum()),
    "nan_to_num": lambda errors, mask: jnp.nan_to_num((errors * mask).sum() / mask.sum()),
    "in chunks": in_chunks,
    "a sum": lambda errors, mask: (errors * mask).sum(),
}


def masked_step(mean):
    def train(state, x, mask):
        loss, grads = jax.value_and_grad(lambda w: mean((x @ w - 1) ** 2, mask))(state["params"])
        y, tokens = x @ state["params"], state["tokens"] + mask.sum()
        metrics = {
            "loss": loss,
            "perplexity": jnp.exp(loss / 100),
            "accuracy": ((y > 0) & mask).sum() / jnp.maximum(mask.sum(), 1),
            "with a penalty": (y * mask).sum() / mask.sum() + (state["params"] ** 2).sum(),
            "by index": y[jnp.arange(len(y)), mask.sum(1) % 6].mean(),
            "by position": (y * mask).sum(0) / mask.sum(0),
            "spread": y.std(),
            "range": y.max() - y.min(),
            "many": mask.sum() > 20,
            "count": mask.sum(),
            "seen": tokens,
            "rows": y,
        }
        return {"params": state["params"] - 0.1 * grads, "tokens": tokens}, metrics

    return train


def check_masked(train, rows=8):
    state, x, mask = {"params": W, "tokens": np.int32(0)}, X[:rows], MASK[:rows]
    step = gossip(train)
    new, metrics = step(step.init(state), x, mask)
    for name, wanted in jax.jit(train)(state, x, mask)[1].items():
        assert metrics[name].dtype == wanted.dtype
        np.testing.assert_allclose(metrics[name], wanted, 1e-5, 1e-6, err_msg=name)
    for i, part in enumerate(zip(np.split(x, WORKERS), np.split(mask, WORKERS), strict=True)):
        wanted = jax.jit(train)(state, *part)[0] if part[1].any() else state
        assert_close(jax.tree.map(lambda x, i=i: np.asarray(x)[i], new.inner), wanted, "params")


@pytest.mark.parametrize("name", marked_long(MEANS, *list(MEANS)[1:]))
def test_masked_statistics_are_those_of_the_batch_and_a_worker_without_targets_stays(name):
    check_masked(masked_step(MEANS[name]))


@long
def test_chunks_that_cannot_be_followed_keep_their_count_and_warn():
    def train(w, x, mask):
        chunks = [(x[i : i + 2], mask[i : i + 2]) for i in range(0, len(x), 2)]
        count = sum(mask.sum() for _, mask in chunks)
        return w - jax.grad(lambda w: sum(jnp.vdot((x @ w) ** 2, mask) for x, mask in chunks) / count)(
            w
        ), count

    step = gossip(train)
    with pytest.warns(UserWarning, match="mean of the workers' own"):
        assert step(step.init(W), X, np.float32(MASK))[1] == MASK.sum()


@long
def test_one_row_for_each_worker_and_explicit_axes():
    check_masked(masked_step(MEANS["plain"]), rows=4)
    with jax.set_mesh(mesh_of(True, data=4, model=2)):
        check_masked(masked_step(MEANS["plain"]))


@long
def test_a_masked_mean_costs_no_second_forward_pass():
    def train(w, x, mask):
        def loss_fn(w):
            y = lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, w)[0]
            return MEANS["plain"]((y**2).sum(-1), mask)

        loss, grads = jax.value_and_grad(loss_fn)(w)
        return w - grads, {"loss": loss, "norms": jnp.linalg.norm(grads), "median": jnp.median(mask)}

    step = gossip(train)
    lowered = step.lower(step.init(draw(3, 4, 4)), X, MASK)
    assert lowered.compile().as_text().count(" tanh(") == 1
    assert gj.traffic(lowered)["data"] < 64, "no gradient is sent"


STEPS = 8


def add_gradient(w, divisor=STEPS):
    return lambda total, x: total + jax.grad(loss_of)(w, x) / divisor


def by_index(w, x):
    return lax.fori_loop(0, STEPS, lambda i, total: add_gradient(w)(total, x[i]), 0 * w)


def by_scan(w, x, divisor=STEPS):
    return lax.scan(lambda total, x: (add_gradient(w, divisor)(total, x), None), 0 * w, x)[0]


def several_steps(w, x):
    return w - lax.scan(lambda w, x: (w - 1e-4 * jax.grad(loss_of)(w, x), None), w, x)[0]


WRONG = {
    "fori_loop": by_index,
    "scan": by_scan,
    "indices": lambda w, x: sum(add_gradient(w)(0, x[i]) for i in range(STEPS)),
    "iteration": lambda w, x: sum(add_gradient(w)(0, y) for y in x),
    "several steps": several_steps,
}
RIGHT = {
    "scan": lambda w, x: by_scan(w, x, len(x)),
    "iteration": lambda w, x: sum(add_gradient(w, len(x))(0, y) for y in x),
    "fori_loop": lambda w, x: lax.fori_loop(0, len(x), lambda i, y: add_gradient(w, len(x))(y, x[i]), 0 * w),
    "reshaped": lambda w, x: by_scan(w, x.reshape(STEPS, -1, 4)),
}


def assert_mean_update_is_dense(gradient, place):
    train, x = lambda w, x: w - gradient(w, x), draw(STEPS, 4, 4, seed=2)
    step = gossip(train, wrt=["0"])
    np.testing.assert_allclose(step.mean(step(step.init(W), place(x))), jax.jit(train)(W, x), 1e-4, 1e-5)


@pytest.mark.parametrize("name", marked_long(WRONG, *list(WRONG)[2:]))
def test_stacked_micro_batches_are_refused_until_they_are_placed(name):
    with pytest.raises(ValueError, match=r"loops over the axis .* jax.P\(None, 'data'\)"):
        assert_mean_update_is_dense(WRONG[name], lambda x: x)
    assert_mean_update_is_dense(WRONG[name], lambda x: jax.device_put(x, P(None, "data")))


@pytest.mark.sampled
@pytest.mark.parametrize("name", RIGHT)
def test_a_loop_that_follows_the_length_of_its_batch_is_accepted(name):
    assert_mean_update_is_dense(RIGHT[name], lambda x: x)


def test_one_hosts_share_of_a_count_is_read_only_by_asking_for_it(monkeypatch):
    """Two processes of two workers each are emulated. test_processes.py has real ones."""
    for module in ("jit_step", "results"):
        monkeypatch.setattr(
            f"gasloc_jax._with_gossip.{module}.workers_by_process", lambda *_: [[0, 1], [2, 3]]
        )
    train, state = masked_step(MEANS["on the rows"]), {"params": W, "tokens": np.int32(0)}
    step = gossip(train)
    _, metrics = step(step.init(state), X, MASK)
    count = metrics["count"]
    for read in (
        int,
        np.asarray,
        jax.device_get,
        lambda x: 1 / x,
        lambda x: x == 3,
        "{:d}".format,
        lambda x: x.item(),
    ):
        with pytest.raises((TypeError, AttributeError), match="all_reduce"):
            read(count)
    assert "all_reduce" in f"{count}" and count.local == MASK[:4].sum()
    assert_close(metrics["loss"], jax.jit(train)(state, X[:4], MASK[:4])[1]["loss"], "params")
    found = step.all_reduce(jax.block_until_ready(metrics))
    for name, wanted in jax.jit(train)(state, X, MASK)[1].items():
        np.testing.assert_allclose(found[name], wanted, 1e-5, 1e-6, err_msg=name)


@long
def test_hosts_combine_their_totals_on_explicit_axes_too(monkeypatch):
    with jax.set_mesh(mesh_of(True, data=4, model=2)):
        test_one_hosts_share_of_a_count_is_read_only_by_asking_for_it(monkeypatch)
