"""Compares random programs with `jax.value_and_grad`, on each route by which a loss or a step is converted.

    make fuzz FUZZ="--first 1000 --count 20000"
    python -m tests.fuzz.run --first 1234 --count 1 --verbose

A seed determines the program and its route. Wrong results and crashes are printed with their source, and end the command
with 1, as does refusing more than 2 % of the programs whose rows are independent.
"""

import argparse
import collections
import concurrent.futures
import multiprocessing
import os
import sys
import traceback
import warnings
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
import scape_jax
from tests.fuzz.programs import ROWS, Program, compose

STEP, WORKERS, MOST_REFUSED = 1, 4, 0.02


def _mesh():
    return jax.sharding.Mesh(jax.devices()[:WORKERS], ("data",))


def by_value_and_grad(loss_fn, w, batch, **options):
    with jax.set_mesh(_mesh()):
        grad_fn = scape_jax.value_and_grad(loss_fn, has_aux=True, axis_name="data", **options)
        (loss, (aux, draws)), grad = jax.jit(grad_fn)(w, batch, jnp.int32(STEP))
    return {"loss": loss, "aux": dict(enumerate(aux)), "gradient": np.mean(np.asarray(grad.value), 0)}, draws


def by_make_train_step(loss_fn, w, batch):
    def with_scalars(w, batch):
        loss, (aux, _) = loss_fn(w, batch, jnp.int32(STEP))
        return loss, {str(i): jnp.float32(x) for i, x in enumerate(aux) if not jnp.ndim(x)}

    tx = optax.chain(scape_jax.all_reduce_gradients("data", None), optax.sgd(1.0))
    step = scape_jax.make_train_step(with_scalars, tx, _mesh(), has_aux=True)
    new, _, metrics = step(w, step.init(w), batch)
    aux = {int(name): x for name, x in metrics.items() if name.isdecimal()}
    return {"loss": metrics["loss"], "aux": aux, "gradient": w - np.asarray(new)}, []


def by_gossip(loss_fn, w, batch):
    """In its first step all workers have the same parameters, so its results are those of the unchanged step."""

    def train_step(w, batch):
        results, grad = jax.value_and_grad(loss_fn, has_aux=True)(w, batch, jnp.int32(STEP))
        return w - 0.1 * grad, results

    with jax.set_mesh(_mesh()):
        step = gasloc_jax.with_gossip(train_step, gasloc_jax.gasloc(axis_name="data"), local_steps=10)
        _, (loss, (aux, draws)) = step(step.init(w), batch)
    return {"loss": loss, "aux": dict(enumerate(aux))}, draws


ROUTES = {
    "plain": by_value_and_grad,
    "accumulate": lambda *args: by_value_and_grad(*args, accumulate=2),
    "one row at a time": lambda *args: by_value_and_grad(*args, accumulate=ROWS // WORKERS),
    "local_statistics": lambda *args: by_value_and_grad(*args, local_statistics=True),
    "make_train_step": by_make_train_step,
    "with_gossip": by_gossip,
}


def route_of(program: Program) -> str:
    """Picks a route on which the program must give the global batch's results, if it is not refused."""
    left_out = {"make_train_step"} if "draw(" in program.source else set()  # which returns only scalars
    if "WITH_STATISTICS" in program.groups:
        left_out |= {"accumulate", "one row at a time", "local_statistics", "with_gossip"}
    if {
        "MIXING",
        "BY_POSITION",
        "SPREADS",
    } & program.groups:  # These routes take a worker's rows for the batch.
        left_out |= {"local_statistics", "with_gossip"}
    routes = [x for x in ROUTES if x not in left_out]
    return routes[program.seed % len(routes)]


class Outcome(NamedTuple):
    seed: int
    route: str
    verdict: str  # right, refused, wrong or crashed
    is_independent: bool
    detail: str = ""


def _difference(found, wanted, draws) -> str:
    if repeated := [i for i, x in enumerate(draws) if len(np.unique(np.asarray(x), axis=0)) < ROWS]:
        return f"rows of draw {repeated[0]} are equal"
    wanted = {name: wanted[name] for name in found} | {"aux": {i: wanted["aux"][i] for i in found["aux"]}}
    for (path, x), y in zip(jax.tree.leaves_with_path(found), jax.tree.leaves(wanted), strict=True):
        x, y = np.float64(x), np.float64(y)
        if x.shape != y.shape or not np.allclose(x, y, 0, 1e-3 * (np.abs(y).max() + 0.1)):
            return f"{jax.tree_util.keystr(path)} is {x.ravel()[:4]} {x.shape}, and not {y.ravel()[:4]} {y.shape}"
    return ""


def try_seed(seed: int) -> Outcome:
    """Tries a program, and once more in float64 if it seems wrong, since some programs amplify rounding errors."""
    if (outcome := _try(seed)).verdict != "wrong":
        return outcome
    with jax.enable_x64():
        return _try(seed)


def _try(seed: int) -> Outcome:
    """Runs one program on its route, and compares it with the unconverted one, which gets the same random numbers."""
    program = compose(seed)
    route, loss_fn, (w, batch) = route_of(program), program.loss_fn(), program.inputs()
    outcome = Outcome(seed, route, "right", "MIXING" not in program.groups)
    with jax.numpy_rank_promotion("allow"), warnings.catch_warnings(action="ignore"):
        warnings.filterwarnings("error", "the loss function")  # which local_statistics makes of a refusal
        try:
            found, draws = ROUTES[route](loss_fn, w, batch)
        except Exception as error:
            is_refusal = isinstance(error, ValueError | UserWarning) and "jax" not in traceback.extract_tb(
                error.__traceback__
            )[-1].filename.split(os.sep)
            detail = str(error) if is_refusal else "".join(traceback.format_exception(error)[-4:])
            return outcome._replace(verdict="refused" if is_refusal else "crashed", detail=detail)
        draws = jax.device_get(draws)
        (loss, (aux, _)), grad = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(w, batch, STEP, draws)
    if not all(np.isfinite(x).all() for x in (loss, grad, *aux)):
        return outcome._replace(verdict="not finite")
    detail = _difference(found, {"loss": loss, "aux": aux, "gradient": grad}, draws)
    return outcome._replace(verdict="wrong" if detail else "right", detail=detail)


def _prepare_process() -> None:
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", WORKERS)
    jax.config.update("jax_disable_most_optimizations", True)


def _try_seeds(seeds: range) -> list[Outcome]:
    outcomes = list(map(try_seed, seeds))
    jax.clear_caches()
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=2000)
    parser.add_argument("--processes", type=int, default=os.process_cpu_count())
    parser.add_argument("--verbose", action="store_true", help="also print the refusals of independent rows")
    options = parser.parse_args()
    seeds, counts = range(options.first, options.first + options.count), collections.Counter()
    context = multiprocessing.get_context("spawn")
    with concurrent.futures.ProcessPoolExecutor(options.processes, context, _prepare_process) as pool:
        for outcomes in pool.map(_try_seeds, [seeds[i : i + 50] for i in range(0, len(seeds), 50)]):
            for x in outcomes:
                counts[x.verdict, x.is_independent] += 1
                if x.verdict in ("wrong", "crashed") or (
                    options.verbose and x.verdict == "refused" and x.is_independent
                ):
                    print(
                        f"seed {x.seed}, {x.route}, {x.verdict}: {x.detail}\n{compose(x.seed).source}",
                        flush=True,
                    )
            print(f"{counts.total()} programs; (verdict, rows are independent): {dict(counts)}", flush=True)
    independent = sum(n for (_, is_independent), n in counts.items() if is_independent)
    has_faults = any(verdict in ("wrong", "crashed") for verdict, _ in counts)
    return int(has_faults or counts["refused", True] > MOST_REFUSED * independent)


if __name__ == "__main__":
    sys.exit(main())
