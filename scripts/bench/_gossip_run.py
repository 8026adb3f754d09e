"""A run of the GASLoC paper in small. Its rates and decays are part of the state, so that tuning compiles nothing again."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
import scape_jax
from gasloc_jax._gossip.mix import Mixer
from gasloc_jax._gossip.spice import CHUNK
from gasloc_jax._outer.gasloc import make_gossip_optimizer
from scape_gasloc import models
from scape_gasloc.config import OptimizerConfig
from scape_gasloc.train._sharing import mesh_for
from scape_gasloc.train.optimizers import decay_mask
from scripts.bench._lib import loop, revisions
from scripts.bench._lib.small_task import BYTES, folded, text, validation_loss
from scripts.bench.gossip import Task


@dataclasses.dataclass(frozen=True)
class Run:
    """All that tells runs apart.

    Attributes:
      method: gasloc or local_dadam.
      graph: a topology of gasloc_jax, or the number of peers in a random ring.
      rate, b2: of the inner AdamW.
      density, dtype, decay, chunk: of the payload.
      batch: sequences of `length` bytes in a step of all workers together.
      vocabulary: see `folded`.
      keep_mean: see `_KeepsMean`.
    """

    method: str = "gasloc"
    graph: str | int = "complete"
    workers: int = 8
    local_steps: int = 30
    rate: float = 0.016
    b2: float = 0.95
    outer_rate: float = 0.8
    momentum: float = 0.7
    density: float = 1.0
    dtype: str = "float32"
    decay: float = 0.95
    chunk: int = CHUNK
    steps: int = 1290
    batch: int = 64
    length: int = 16
    width: int = 32
    vocabulary: int = BYTES
    tied_head: bool = True
    keep_mean: bool = False
    seed: int = 0

    def _methods(self) -> set[str]:
        outer = "diloco" if self.graph == "complete" else self.method
        return {"adamw"} | revisions.of_rounds("spice" if self.density < 1 else outer, self.dtype)

    def model(self) -> models.LlamaConfig:
        return dataclasses.replace(
            Task(length=self.length, width=self.width).model(),
            vocab_size=self.vocabulary,
            tied_head=self.tied_head,
        )


def train(run: Run) -> dict[str, Any]:
    """Returns the validation loss of the workers' mean, their distance from it, and the bytes of a worker's round."""
    numbers = {"peak": run.rate, "b2": run.b2, "learning_rate": run.outer_rate, "momentum": run.momentum}
    free: dict[str, Any] = dict.fromkeys(("rate", "b2", "outer_rate", "momentum", "local_steps", "seed"), 0)
    round, start = _compiled(dataclasses.replace(run, **free))
    params = models.init_params(run.model(), run.seed)
    state = optax.tree.set(start, **{name: np.float32(value) for name, value in numbers.items()})
    # The number of a round draws its graph, so each seed has other graphs.
    state = state._replace(params=params, round=np.int32(run.seed << 20))
    state = jax.tree.map(lambda x, like: jax.device_put(np.full(like.shape, x), like.sharding), state, start)
    tokens = folded(text(run.steps, run.batch, run.length, run.seed), run.model())
    masks = []

    def after(done: int, state: gasloc_jax.RoundState) -> None:
        if run.density < 1 and done % 10 == 0:
            masks.append(_sent_of_each_id(run, state))

    rounds = tokens.reshape(-1, run.local_steps, *tokens.shape[1:])
    state, _ = loop.train(loop.in_rounds(round), state, rounds, after=after)
    return {
        "loss": validation_loss(run.model(), round.mean_params(state)),
        "distance": float(round.consensus_distance(state)),
        "bytes": round.wire_bytes(params),
    } | (_by_frequency(np.mean(masks, axis=0), tokens) if masks else {})


def _sent_of_each_id(run: Run, state: gasloc_jax.RoundState) -> np.ndarray:
    """The fraction of each id's embedding that the workers have just sent, which leaves a residual of 0."""
    embedding = np.asarray(state.outer.residual[0])[:, 0, : run.vocabulary * run.width]  # the first leaf
    return (embedding == 0).reshape(run.workers, run.vocabulary, run.width).mean(axis=(0, 2))


def _by_frequency(sent: np.ndarray, tokens: np.ndarray) -> dict[str, Any]:
    """The share of the embedding's messages that ids take which never occur, and the density of the 32 most frequent."""
    counts = np.bincount(tokens.reshape(-1), minlength=len(sent))
    return {
        "unused": float(sent[counts == 0].sum() / sent.sum()),
        "frequent": float(sent[np.argsort(-counts)[:32]].mean()),
    }


class _KeepsMean(Mixer):
    """Takes back what an exchange does to the workers' mean. That needs an all-reduce, so it is a control and no method."""

    def mix(self, tree: Any, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
        mixed, residual = super().mix(tree, *args, **kwargs)
        workers = self.pool().num_workers
        kept = jax.tree.map(lambda z, y: z - jax.lax.psum(z - y, self.axis_name) / workers, mixed, tree)
        return kept, residual


@functools.lru_cache(8)
def _compiled(run: Run) -> tuple[gasloc_jax.Round, gasloc_jax.RoundState]:
    chain = optax.inject_hyperparams(optax.sgd)(1.0, momentum=0.5, nesterov=True)
    graph = (
        gasloc_jax.random_ring(peers=run.graph)
        if isinstance(run.graph, int)
        else getattr(gasloc_jax, run.graph)()
    )
    sparse = {"payload_density": run.density, "payload_decay": run.decay}
    outer = getattr(gasloc_jax, run.method)(
        outer=chain,
        topology=graph,
        axis_name="worker",
        payload_dtype=run.dtype,
        **(sparse if run.density < 1 else {}),
    )
    if run.chunk != CHUNK:
        keep = int(np.rint(run.density * run.chunk))
        payload = dataclasses.replace(outer.mixer.payload, granularity=run.chunk, keep=keep)
        outer = make_gossip_optimizer(chain, dataclasses.replace(outer.mixer, payload=payload))
    if run.keep_mean:
        outer = make_gossip_optimizer(chain, _KeepsMean(graph, "worker", outer.mixer.payload, averages=False))
    round = gasloc_jax.make_round(_local_step(run), outer, mesh_for({"worker": run.workers}))
    return round, round.init(models.init_params(run.model(), 0))


def _local_step(run: Run) -> gasloc_jax.LocalStep:
    """The paper's AdamW: a warm-up over 10 % of the run from 1 % of the peak, then a cosine, here to 10 % of it."""
    schedule = optax.warmup_cosine_decay_schedule(0.01, 1.0, run.steps // 10, run.steps, 0.1)

    def with_numbers(peak: Any, b2: Any) -> gasloc_jax.LocalStep:
        adamw = scape_jax.adamw(
            lambda count: peak * schedule(count),
            b2=b2,
            weight_decay=0.1,
            weight_decay_mask=decay_mask(OptimizerConfig()),
            clip_norm=1.0,
        )
        return gasloc_jax.make_local_step(models.loss_fn(run.model()), adamw)

    def init(params: Any) -> Any:
        numbers = {"peak": jnp.float32(0), "b2": jnp.float32(0)}
        return numbers, with_numbers(**numbers).init(params)

    def step(params: Any, state: Any, batch: Any) -> Any:
        numbers, inner = state
        params, inner, metrics = with_numbers(**numbers).step(params, inner, batch)
        return params, (numbers, inner), metrics

    return gasloc_jax.LocalStep(init, step)
