"""Generates text with a trained model, and prints each token as soon as it is there.

    scape-gasloc generate                                         # the newest run
    scape-gasloc generate runs/demo-1 --prompt "def read_lines(" --tokens 400
    scape-gasloc generate exported --prompt "import " --temperature 0
    scape-gasloc generate HuggingFaceTB/SmolLM2-135M-Instruct --chat --prompt "What is the capital of France?"

FOLDER is that of a run, of one of its checkpoints (RUN/checkpoints/STEP) or of a Hugging Face model, or a name on the hub.
--temperature 0 always takes the likeliest token.
Otherwise tokens are drawn from the --top-k likeliest, and of these from the smallest set with a total probability of
--top-p. The same seed gives the same text. Generation ends with the document or the turn, after --tokens tokens, or with
Ctrl-C. When the text gets longer than the model's context, it continues from the last half of it.
"""

import contextlib
import dataclasses
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, ClassVar, Literal, TextIO

import tyro

from scape_gasloc import models
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands._cli import run
from scape_gasloc.data._fast_tokenizer import with_special_tokens
from scape_gasloc.data.tokenizer import Tokenizer
from scape_gasloc.distributed.programs import PROGRAMS, keep_programs
from scape_gasloc.evaluate import trained

_CODE, _PROSE = "def main(", "The "


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Selects the model and the sampling settings."""

    in_buckets: ClassVar[tuple[str, ...]] = ("folder",)

    folder: Annotated[Path | None, tyro.conf.Positional] = None
    """Folder of a run or a Hugging Face model, also s3://... or gs://..., or a hub name. By default the newest run."""
    prompt: str | None = None
    """Beginning of the text; "" starts a new document."""
    chat: bool = False
    """Put the prompt into the model's chat template as the user's turn, and print only the answer."""
    tokens: int = 200
    """Maximum number of tokens to generate."""
    temperature: float = 0.8
    """Values below 1 prefer likelier tokens; 0 always takes the likeliest."""
    top_k: int = 0
    """Draw from this number of likeliest tokens; 0 draws from all."""
    top_p: float = 0.95
    """Draw from the smallest set of tokens with this total probability."""
    seed: int = 0
    """Seed of the draws."""
    worker: int | None = None
    """Take this worker's parameters from a run in rounds, counted from 0. The default is the mean of all workers."""
    dtype: Literal["float32", "bfloat16"] | None = None
    """Type to compute in; by default that of the training, and float32 for a Hugging Face model on a CPU."""
    tokenizer: str = ""
    """Name or folder of the tokenizer; by default the model's own."""


class TokenPrinter:
    """Prints the text of a growing list of tokens; a character is held back until all its tokens are there."""

    def __init__(self, tokenizer: Tokenizer, out: TextIO):
        self.tokenizer, self.out = tokenizer, out
        self.ids: list[int] = []
        self.text = ""

    def add(self, ids: list[int], *, last: bool = False) -> None:
        self.ids += ids
        options = with_special_tokens(self.tokenizer)
        text = self.tokenizer.decode(self.ids, **options)
        is_incomplete = text.endswith("\N{REPLACEMENT CHARACTER}")
        if last or not is_incomplete:
            self.out.write(text[len(self.text) :])
            self.out.flush()
            self.text = text


def generate_tokens(
    model: trained.Trained, prompt: list[int], count: int, sampling: models.Sampling, seed: int
) -> Iterator[int]:
    """Yields new tokens. A text that is longer than the model's context continues from the last half of it."""
    context, max_length = list(prompt), model.config.max_length
    while count:
        if len(context) >= max_length:
            context = context[-(max_length // 2) :]
        # This stops early when the context is full.
        for (token,) in models.generate(model.config, model.params, [context], count, sampling, seed=seed):
            yield int(token)
            context.append(int(token))
            count -= 1
        seed += 1  # so that the next stretch has other draws


def main(settings: Settings, out: TextIO = sys.stdout) -> str:
    """Generates text; returns what it printed, which begins with the prompt unless that is a turn of a chat."""
    if settings.tokens < 1:
        raise ValueError(f"--tokens must be at least 1, got {settings.tokens}. 200 is a paragraph or two.")
    if settings.chat and not settings.prompt:
        raise ValueError('--chat needs what the user says, such as --prompt "What is the capital of France?"')
    sampling = models.Sampling(settings.temperature, settings.top_k, settings.top_p)
    sampling.check()
    model = trained.load(
        settings.folder or runs.latest(),
        worker=settings.worker,
        tokenizer=settings.tokenizer,
        dtype=settings.dtype,
        note=_log,
    )
    tokenizer, stops = model.tokenizer, model._stop_tokens
    prompt = settings.prompt
    if prompt is None:  # models with the byte tokenizer were trained on source code
        prompt = _CODE if tokenizer.name == "byte" else _PROSE
    if settings.chat:
        context = _encode_chat(model, prompt)
    else:
        context = model._encode(prompt) or [tokenizer.end_of_text]  # An empty prompt starts a new document.
    _log(f"{model.description}: {models.num_params(model.config):,} parameters; compiling")
    printer = TokenPrinter(tokenizer, out)
    printer.add([] if settings.chat else model._encode(prompt, begin=False))
    started, times = time.perf_counter(), []
    end_note = ""
    with contextlib.suppress(KeyboardInterrupt):
        for token in generate_tokens(model, context, settings.tokens, sampling, settings.seed):
            times.append(time.perf_counter() - started)
            if token in stops:
                end_note = f"the {'answer' if settings.chat else 'document'} ends here; "
                break
            if token < tokenizer.vocab_size:  # a model may have more entries than its tokenizer uses
                printer.add([token])
    printer.add([], last=True)  # prints what was held back
    out.write("\n")
    if len(times) > 1:
        rate = (len(times) - 1) / (times[-1] - times[0])  # The first token includes the compilation.
        _log(f"{end_note}{len(times)} tokens, the first after {times[0]:.1f} s, then {rate:,.0f} a second")
    return printer.text


def _encode_chat(model: trained.Trained, prompt: str) -> list[int]:
    """Tokenizes a prompt as the user's turn of a chat. The template adds the BOS token itself."""
    template = getattr(model.tokenizer, "template", None)
    if template is None:
        raise ValueError(
            f"--chat needs a model with a chat template, and {model.description} has none. Leave --chat out, or name a "
            "--tokenizer that has one."
        )
    try:
        text = template.render([{"role": "user", "content": prompt}], answer_next=True)
    except ValueError as error:
        raise ValueError(
            f"the chat template of {model.description} does not take a single question: {error}. Leave --chat out, and "
            "format the --prompt yourself."
        ) from error
    return model._encode(text, begin=False)


def _log(text: str) -> None:
    """Prints on standard error, since the generated text may go to a file."""
    print(text, file=sys.stderr, flush=True)


def command() -> None:
    keep_programs(PROGRAMS)  # the next call then starts at once
    run(main, Settings, __doc__)
