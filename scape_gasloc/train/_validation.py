"""Computes, records and prints the validation loss during a run."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from pathlib import Path

import jax

from scape_gasloc.data._loader import EvalBatches, eval_batches
from scape_gasloc.data._mixture import mixture
from scape_gasloc.data._text_bytes import TextBytes
from scape_gasloc.data._tokenizer_comparison import source_tokenizer
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import ByteTokenizer
from scape_gasloc.evaluate import Evaluation, evaluate
from scape_gasloc.report.metrics import MetricsWriter, NoWriter
from scape_gasloc.report.progress import Progress, duration, quantity
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._state import State


def validate(
    setup: Setup, state: State, batches: int, should_stop: Callable[[], bool] = lambda: False
) -> Evaluation | None:
    """Evaluates the model on `batches` validation batches, or on all if that is 0. Returns None if
    interrupted.

    In rounds, the model is the workers' mean, and the result also says how far their models are apart.
    """
    method = state.method
    local_rows = _validation_batches(setup, batches, jax.process_index(), jax.process_count())
    params = method.model(state.params, state.opt_state)
    mesh, axes = setup.step.workers, setup.batch_axes
    result = evaluate(
        setup.model, params, local_rows, mesh, axes, division=setup.division, should_stop=should_stop
    )
    if result is None:
        return None
    del params  # frees memory for the next evaluation
    all_rows = _validation_batches(setup, batches, process_index=0, process_count=1)
    if counter := _byte_counter(setup.data.validation.tokenizer_name, setup.data.validation.files[0].path):
        result = dataclasses.replace(result, text_bytes=counter.of_batches(all_rows))
    if state.step == 0:  # All workers have the same model.
        return result
    disagreement = method.disagreement(state.params, state.opt_state, all_rows, should_stop)
    return None if disagreement is None else dataclasses.replace(result, disagreement=disagreement)


def validate_sources(
    setup: Setup, state: State, batches: int, should_stop: Callable[[], bool]
) -> dict[str, float]:
    """Returns the metrics of each source in a mixture, evaluated on its share of the batches."""
    text, losses = setup.data.validation, {}
    if len(text.files) == 1:
        return {}
    params = state.method.model(state.params, state.opt_state)
    names = [Path(x).name for x in setup.config.data.sources]
    mesh, axes = setup.step.workers, setup.batch_axes
    process, processes = jax.process_index(), jax.process_count()
    for i, (name, file, share) in enumerate(zip(names, text.files, text.shares, strict=True)):
        data = dataclasses.replace(setup.data, validation=mixture([file]))
        one_source = dataclasses.replace(setup, data=data)
        rows = _validation_batches(one_source, math.ceil(share * batches), process, processes)
        result = evaluate(
            setup.model, params, rows, mesh, axes, division=setup.division, should_stop=should_stop
        )
        if result is not None:
            unique_name = f"{name}-{i}" if names.count(name) > 1 else name
            losses[f"validation_loss/{unique_name}"] = result.loss
    return losses


@functools.lru_cache(maxsize=1)
def _byte_counter(tokenizer_name: str, tokens: Path) -> TextBytes | None:
    """Returns the text byte counter for a token file, or None if the file came without its tokenizer."""
    tokenizer = (
        ByteTokenizer() if tokenizer_name == "byte" else source_tokenizer(open_tokens(tokens, verify=False))
    )
    return None if tokenizer is None else TextBytes(tokenizer)


def _validation_batches(setup: Setup, batches: int, process_index: int, process_count: int) -> EvalBatches:
    """Returns one process's rows of `batches` evaluation batches (0: all), in micro-batches as large as in training."""
    config = setup.config
    micro_batches = eval_batches(
        setup.data.validation,
        config.data.padded_batch // config.data.accumulate,
        config.data.length,
        batches or None,
        num_workers=config.mesh.batch_parts,
        end_of_text=setup.data.end_of_text,
        process_index=process_index,
        process_count=process_count,
    )
    return dataclasses.replace(micro_batches, _counted_rows=config._eval_rows)


def record_validation(
    state: State,
    result: Evaluation,
    writer: MetricsWriter | NoWriter,
    progress: Progress,
    by_source: Mapping[str, float] = {},
) -> None:
    """Writes the result to metrics.jsonl and prints it."""
    record = {"step": state.step, "validation_loss": result.loss, "validation_perplexity": result.perplexity}
    if result.bits_per_byte is not None:
        record["bits_per_byte"] = result.bits_per_byte
    spread = result.disagreement
    writer.write({**record, **by_source, **spread, **state.so_far, **state.simulated_time})
    text = f"step {state.step}  validation loss {result.loss:.4f} ({quantity(result.tokens)} tokens)"
    if spread:
        progress.consensus_distance = spread["consensus_distance"]
        text += " of the mean model"
        if "validation_loss_worker_min" in spread:
            lowest, highest = spread["validation_loss_worker_min"], spread["validation_loss_worker_max"]
            text += f", single workers {lowest:.4f} to {highest:.4f}"
        text += f", consensus distance {spread['consensus_distance']:.3g}"
    text += "".join(f", {key.partition('/')[2]} {loss:.4f}" for key, loss in by_source.items())
    for secs in state.simulated_time.values():  # none or one
        text += f", after {duration(secs)} over the simulated links"
    progress.note(text)
