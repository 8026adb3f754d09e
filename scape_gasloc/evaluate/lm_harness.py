"""Runs lm-eval on our models, with the rows of a batch spread over all devices. Needs the extra "eval".

    lm_eval.simple_evaluate(model=Harness(trained.load("runs/demo-1"), mesh), tasks=["piqa"])

Requests are sorted by length and padded on the right to one of a few lengths, so that few programs are compiled.
"""

import json
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from lm_eval import utils
from lm_eval.api.model import TemplateLM
from lm_eval.models.utils import normalize_gen_kwargs, postprocess_generated_text
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from scape_gasloc import models
from scape_gasloc._terminal import console_on
from scape_gasloc.evaluate.trained import Trained

_MIN_LENGTH = 32
_CHECK_EVERY = 8
"""The number of tokens between checks for the words that end a text."""


def padded_length(length: int, longest: int) -> int:
    """Returns the next of 32, 48, 64, 96, 128, ..., so that at most a third of a row is padding."""
    size = _MIN_LENGTH
    while size < length:
        # A power of two grows by a half, and the size after it to the next power of two.
        size = size * 3 // 2 if size & (size - 1) == 0 else size * 4 // 3
    return min(size, longest)


class Harness(TemplateLM):
    """Adapts a trained model to lm-eval's interface.

    Args:
      model: a model whose parameters are replicated over `mesh`.
      mesh: a mesh with one axis, over which the rows of a batch are spread.
      batch_tokens: the number of tokens in a batch for each device.
    """

    def __init__(self, model: Trained, mesh: Mesh, *, batch_tokens: int = 8192):
        super().__init__()
        self.model, self.mesh, self.batch_tokens = model, mesh, batch_tokens
        self.sharding = NamedSharding(mesh, PartitionSpec(mesh.axis_names))
        self.score = jax.jit(models.score_fn(model.config))

    @property
    def eot_token_id(self) -> int:
        return self.model.tokenizer.end_of_text

    @property
    def prefix_token_id(self) -> int:
        """Returns the token that precedes a text without context."""
        return (*self.model.beginning, self.eot_token_id)[0]

    @property
    def max_length(self) -> int:
        return self.model.config.max_length

    @property
    def tokenizer_name(self) -> str:
        return self.model.tokenizer.name

    def tok_encode(self, string: str, add_special_tokens: bool | None = None, **kwargs: Any) -> list[int]:
        """Returns the ids of a text, after the tokens that the model's tokenizer puts there in transformers."""
        return self.model._encode(string, begin=add_special_tokens is not False)

    def _loglikelihood_tokens(
        self, requests: Sequence[tuple[Any, list[int], list[int]]], disable_tqdm: bool = False, **kwargs: Any
    ) -> list[tuple[float, bool]]:
        """Returns for each (cache key, context, continuation) the continuation's log-likelihood, and whether it is greedy.

        A context that is too long for the model loses its beginning.
        """
        rows, scored_lengths, request_of_row = [], [], []
        for request, (_, context, continuation) in enumerate(requests):
            # A continuation that does not fit is scored in pieces of half the model's length, each in a row of its own.
            piece = self.max_length if len(continuation) <= self.max_length else -(-self.max_length // 2)
            for start in range(0, len(continuation), piece):
                rows.append((context + continuation[: start + piece])[-(self.max_length + 1) :])
                scored_lengths.append(min(piece, len(continuation) - start))
                request_of_row.append(request)
        results: list[tuple[float, bool]] = [(0.0, True)] * len(requests)
        for row, log_p, is_greedy in self._score_rows(rows, scored_lengths, disable_tqdm):
            total, was_greedy = results[request_of_row[row]]
            results[request_of_row[row]] = total + log_p, was_greedy and is_greedy
        for (key, _, _), result in zip(requests, results, strict=True):
            if key is not None:
                self.cache_hook.add_partial("loglikelihood", key, result)
        return results

    def _score_rows(
        self, rows: list[list[int]], scored_lengths: list[int], silent: bool
    ) -> Iterator[tuple[int, float, bool]]:
        """Scores the last `scored_lengths` tokens of each row, and yields (index, log-likelihood, whether greedy)."""
        for indices, length, batch_size in self._batches(
            [len(row) for row in rows], "log-likelihoods", silent
        ):
            tokens = np.zeros((batch_size, length + 1), np.int32)
            # The range of positions whose predictions count. It stays empty for the rows that only fill the batch.
            starts, stops = np.zeros((2, batch_size), np.int32)
            for slot, index in enumerate(indices):
                row = rows[index]
                tokens[slot, : len(row)] = row
                starts[slot], stops[slot] = len(row) - 1 - scored_lengths[index], len(row) - 1
            inputs = (jax.device_put(x, self.sharding) for x in (tokens, starts, stops))
            log_p, greedy = self.score(self.model.params, *inputs)
            for index, value, is_greedy in zip(indices, np.asarray(log_p), np.asarray(greedy), strict=False):
                yield index, float(value), bool(is_greedy)

    def loglikelihood_rolling(self, requests: Sequence[Any], disable_tqdm: bool = False) -> list[float]:
        """Returns the log-likelihoods of whole texts. Each is cut into windows, in which every token is scored once."""
        windows: list[tuple[None, list[int], list[int]]] = []
        request_of_window = []
        for number, request in enumerate(requests):
            for window in utils.get_rolling_token_windows(
                token_list=self.tok_encode(request.args[0], add_special_tokens=False),
                prefix_token=self.prefix_token_id,
                max_seq_len=self.max_length,
                context_len=1,
            ):
                context, continuation = utils.make_disjoint_window(window)
                windows.append((None, context, continuation))
                request_of_window.append(number)
        values = [value for value, _ in self._loglikelihood_tokens(windows, disable_tqdm)]
        owners = np.array(request_of_window, np.int64)
        totals = np.bincount(owners, values, minlength=len(requests)).tolist()
        for request, total in zip(requests, totals, strict=True):
            self.cache_hook.add_partial("loglikelihood_rolling", request.args, total)
        return totals

    def generate_until(self, requests: Sequence[Any], disable_tqdm: bool = False) -> list[str]:
        """Generates text up to a stop word of the task, the end of the document or the maximum number of tokens."""
        # A request's args are its context and its generation settings. Requests with equal settings share batches.
        groups: dict[str, list[int]] = {}
        for index, request in enumerate(requests):
            groups.setdefault(json.dumps(request.args[1], sort_keys=True), []).append(index)
        results = [""] * len(requests)
        for settings, request_indices in groups.items():
            options = normalize_gen_kwargs(json.loads(settings), default_max_gen_toks=256)
            max_tokens = options["max_gen_toks"]
            if max_tokens >= self.max_length:  # That would leave no room for a prompt.
                max_tokens = self.max_length // 2
            max_prompt = self.max_length - max_tokens
            # An empty context is the beginning of a document.
            contexts = (requests[i].args[0] for i in request_indices)
            prompts = [self.tok_encode(text)[-max_prompt:] or [self.eot_token_id] for text in contexts]
            temperature = float(options.get("temperature", 1.0 if options["do_sample"] else 0.0))
            sampling = models.Sampling(temperature, options.get("top_k") or 0, options.get("top_p") or 1.0)
            until = [word for word in options["until"] if word]
            lengths = [len(prompt) for prompt in prompts]
            for positions, _, size in self._batches(lengths, "texts", disable_tqdm, new_tokens=max_tokens):
                batch, indices = [prompts[i] for i in positions], [request_indices[i] for i in positions]
                batch += [batch[0]] * (size - len(batch))  # padding, whose texts are dropped
                # With one seed for all batches, the repeats of a question would get the same answers.
                texts = self._generate(batch, max_tokens, sampling, until, seed=indices[0])
                for index, text in zip(indices, texts, strict=False):
                    results[index] = postprocess_generated_text(text, until, None)
                    self.cache_hook.add_partial("generate_until", requests[index].args, results[index])
        return results

    def _generate(
        self, prompts: list[list[int]], count: int, sampling: models.Sampling, until: list[str], seed: int
    ) -> list[str]:
        """Continues each prompt until all texts have ended, by at most `count` tokens."""
        model, tokenizer, stops = self.model, self.model.tokenizer, self.model._stop_tokens
        columns: list[np.ndarray] = []

        def texts() -> Iterator[tuple[str, bool]]:
            """Yields the text of each row so far, and whether it has ended."""
            for row in np.stack(columns, axis=1):
                ends = np.flatnonzero(np.isin(row, stops))
                ids = row[: ends[0]] if ends.size else row
                # The model's vocabulary may be larger than the tokenizer's.
                text = tokenizer.decode(ids[ids < tokenizer.vocab_size])
                yield text, bool(ends.size) or any(word in text for word in until)

        for column in models.generate(
            model.config, model.params, prompts, count, sampling, seed=seed, sharding=self.sharding
        ):
            columns.append(column)
            if len(columns) % _CHECK_EVERY == 0 and all(ended for _, ended in texts()):
                break
        return [text for text, _ in texts()]

    def _batch_size(self, length: int, requests: int) -> int:
        """Returns the batch size: per device, the largest power of two within `batch_tokens`, or less if that suffices."""
        devices = self.mesh.size
        allowed = max(1, self.batch_tokens // length)
        needed = -(-requests // devices)
        allowed_power = 1 << (allowed.bit_length() - 1)  # rounded down
        needed_power = 1 << (needed - 1).bit_length()  # rounded up
        return devices * min(allowed_power, needed_power)

    def _batches(
        self, lengths: list[int], name: str, silent: bool, new_tokens: int = 0
    ) -> Iterator[tuple[list[int], int, int]]:
        """Yields each batch's positions in `lengths`, its padded length, and its padded rows. Long ones come first.

        A row also needs room for `new_tokens` that will be generated.
        """
        order = sorted(range(len(lengths)), key=lambda index: -lengths[index])
        columns = TextColumn(name), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
        with Progress(*columns, console=console_on(sys.stderr), disable=silent) as progress:
            task = progress.add_task(name, total=len(order))
            while order:
                length = padded_length(lengths[order[0]], self.max_length)
                size = self._batch_size(length + new_tokens, len(lengths))
                chosen = order[:size]
                yield chosen, length, size
                order = order[len(chosen) :]
                progress.advance(task, len(chosen))
