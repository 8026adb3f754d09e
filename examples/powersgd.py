"""PowerSGD (Vogels et al., arXiv 1905.13727) as a method of your own: optax.chain(powersgd(4, "data"), optax.adamw(...))."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

import scape_jax

dot = functools.partial(jnp.matmul, precision="highest")


class PowerSGDState(NamedTuple):
    count: jax.Array  # type: ignore[assignment]
    residual: Any  # what this worker has not sent yet
    q: Any  # (columns, rank) for each matrix, the same on all workers: one power iteration goes on from step to step
    stats: scape_jax.StepStats

    per_worker = ("residual",)


def powersgd(rank: int, axis_name: str | None = None) -> scape_jax.Optimizer:
    """The workers' mean gradient, of which each matrix has this rank. Two all-reduces a step."""

    def factors(x: Any) -> int | None:
        """The entries of both factors; None for an array that is sent whole, since they would not be fewer."""
        entries = rank * (x.size // x.shape[-1] + x.shape[-1]) if x.ndim > 1 and x.size else x.size
        return entries if entries < x.size else None

    def init(params: Any) -> dict[str, Any]:
        draw = lambda x: jax.random.normal(jax.random.key(0), (x.shape[-1], rank), jnp.float32)  # noqa: E731
        return {"q": jax.tree.map(lambda x: factors(x) and draw(x), params)}

    def step(grads: Any, fields: dict[str, Any], params: Any, count: jax.Array) -> tuple[Any, dict[str, Any]]:
        unsent, tree = jax.tree.flatten(jax.tree.map(jnp.add, grads, fields["residual"]))
        matrices = {i: x.reshape(-1, x.shape[-1]) for i, x in enumerate(unsent) if factors(x)}
        old = dict(zip(matrices, jax.tree.leaves(fields["q"]), strict=True))
        means = jax.lax.pmean(
            [dot(matrices[i], old[i]) if i in old else x for i, x in enumerate(unsent)], axis_name or ()
        )
        p = {i: jnp.linalg.qr(means[i])[0] for i in matrices}
        q = jax.lax.pmean({i: dot(m.T, p[i]) for i, m in matrices.items()}, axis_name or ())
        residuals = [jnp.zeros_like(x) for x in unsent]
        for i in matrices:
            means[i] = dot(p[i], q[i].T).reshape(unsent[i].shape)
            residuals[i] = unsent[i] - means[i]
            q[i] = jnp.where(
                q[i].any(0), q[i], old[i]
            )  # a column of zeros would never find a direction again
        new_q = jax.tree.structure(fields["q"]).unflatten(q.values())
        return tree.unflatten(means), {"residual": tree.unflatten(residuals), "q": new_q}

    def sent_bytes(params: Any, workers: int) -> int:
        entries = sum(factors(x) or x.size for x in jax.tree.leaves(params))
        return 4 * entries * 2 * (workers - 1) // workers  # float32 in a ring

    return scape_jax.make_method(PowerSGDState, step, sent_bytes, axis_name=axis_name, init=init)
