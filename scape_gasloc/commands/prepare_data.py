"""Makes token files for scape-gasloc train from text of any size: files, folders, or data sets of the Hugging Face hub.

    scape-gasloc prepare --source stdlib --tokenizer train:8000 --out data/stdlib-8k
    scape-gasloc prepare --source ~/notes --files '*.md' --separator '\\n\\n' --out data/notes
    scape-gasloc prepare --source corpus.jsonl.zst --column content --tokenizer gpt2 --out data/corpus
    scape-gasloc prepare --source openwebtext --tokenizer gpt2 --out data/openwebtext
    scape-gasloc prepare --source chats.jsonl --tokenizer HuggingFaceTB/SmolLM2-135M-Instruct --out data/chats
    scape-gasloc prepare --source nanoGPT/data/openwebtext --tokenizer gpt2 --out data/converted
    scape-gasloc train --config demo --data.source data/notes

After Ctrl-C, a kill or a crash, the same command resumes and repeats a few seconds of work at most. The files have the
same bytes as without a break, with any number of --workers. Input that is no text is replaced or left out, counted, and
reported with file and line. The folder then holds train.tokens and validation.tokens, the starts of their documents
(.documents), the tokenizer (for transformers and scape_gasloc.data.tokenizer.get_tokenizer), and manifest.json with
everything that is needed to make the same files again. Chats add .prompts, which mark the tokens that the loss leaves out.

JSON may have one record per line, an array, objects that span lines, records inside an object of up to 1 GB, or the columns
that pandas writes. A .json file is read to its first error. Tables may have comma, semicolon, tab or pipe separators, quotes
and title lines, and their header is the row that names --column. A .txt that holds a table or JSON with that column is read
as such, unless you give --separator. Line endings of text files become \\n. The command fails if it skips more than it
reads.

The words train, valid and test count in the names of files and folders, in a column "split" and in the keys of a JSON
object. dev and eval stand in for valid. Among books and source code, a word counts only as the whole name or beside a
training file.

Other trainers' token files keep every id, and their own split even if only the train file is named. A test file serves for
validation if nothing else does. Documents are those of Megatron's index, or else end at the end-of-text token or begin at
the tokenizer's first token. A .bin without a header that was cut short cannot be told from an intact one.
"""

import errno
import signal
import time
from pathlib import Path
from types import FrameType
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn

from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc._terminal import console_on
from scape_gasloc._units import amount, duration, quantity
from scape_gasloc.commands import _cli
from scape_gasloc.data._hub import is_hub_name
from scape_gasloc.data._preview import example
from scape_gasloc.prepare._diagnostics import OF_SETTINGS, describe_notes, lost_text, warnings
from scape_gasloc.prepare._documents import NO_UTF8, TOO_LONG, WARNED
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.prepare._source import Source
from scape_gasloc.prepare._state import State

_LINE_SECS = 10.0  # between two lines if the output is no terminal


class ProgressLine:
    """Shows the progress: a live line in a terminal, otherwise a new line every ten seconds."""

    def __init__(self, console: Console):
        columns = TextColumn("{task.description}"), BarColumn(20), TextColumn("{task.fields[text]}")
        self._bar = Progress(*columns, console=console)
        self._console = console
        self._task: TaskID | None = None
        self._phase = ""
        self._start = (0.0, 0, 0)  # the time, the bytes of text and `State.read` when the phase began
        self._printed_at = 0.0
        self.speed = ""

    def __call__(self, doing: str, state: State, source: Source) -> None:
        now, text_bytes = time.monotonic(), sum(state.text_bytes.values())
        if doing != self._phase:
            # The speed excludes the work of an earlier call, and the first block, which includes the start of processes.
            self._phase, self._start, self._printed_at = doing, (now, text_bytes, state.read), now
            if self._task is not None:
                self._bar.remove_task(self._task)
            self._task = self._bar.add_task(doing, total=source.total, text="")
        start_time, start_text_bytes, start_read = self._start
        secs = now - start_time
        self.speed = f"{amount((text_bytes - start_text_bytes) / secs)}/s" if secs > 0 else ""
        parts = [amount(text_bytes)]
        if tokens := sum(state.tokens.values()):
            parts.append(f"{quantity(tokens)} tokens")
        if self.speed:
            parts.append(self.speed)
            read_per_sec = (state.read - start_read) / secs
            if source.total and read_per_sec:
                parts.append(f"{duration((source.total - state.read) / read_per_sec)} left")
        if left_out := sum(n for reason, n in state.notes.counts.items() if reason not in WARNED):
            parts.append(f"{left_out} left out or repaired")
        line = "  ".join(parts)
        if self._console.is_terminal and self._task is not None:
            self._bar.update(self._task, completed=state.read, text=line)
        elif now - self._printed_at > _LINE_SECS:
            self._console.print(f"{doing}  {line}", soft_wrap=True)
            self._printed_at = now

    def __enter__(self) -> ProgressLine:
        if self._console.is_terminal:
            self._bar.start()
        return self

    def __exit__(self, *unused: object) -> None:
        if self._console.is_terminal:
            self._bar.stop()


def show_result(manifest: dict[str, Any], console: Console) -> None:
    """Prints what the token files hold, and what they lack."""
    for remark in manifest.get("remarks", ()):
        console.print(remark, soft_wrap=True)
    for split, part in manifest["parts"].items():
        line = f"{split}: {quantity(part['tokens'])} tokens of {quantity(part['documents'])} documents, "
        line += f"{amount(part['text_bytes'])} of text"
        if (answers := part.get("answer_tokens")) is not None:
            line += f"; the loss is on {quantity(answers)} tokens, without the chats' prompts"
        console.print(line, soft_wrap=True)
    for line in warnings(manifest["notes"]):
        console.print(line, soft_wrap=True)
    if notes := {reason: note for reason, note in manifest["notes"].items() if reason not in WARNED}:
        console.print(f"Left out or repaired: {describe_notes(notes)}", soft_wrap=True)
        if TOO_LONG in manifest["notes"]:
            console.print(
                "What is too long can be cut by --separator, or taken with a larger --max-document-mb."
            )
        if NO_UTF8 in manifest["notes"]:
            console.print(f"{OF_SETTINGS[NO_UTF8]} Give that to prepare, with --restart.", soft_wrap=True)
    if lost := lost_text(manifest):
        console.print(lost, soft_wrap=True)


def main(settings: Settings) -> int:
    """Makes the token files; returns the exit code."""
    console, asked_to_stop = console_on(highlight=False), False

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal asked_to_stop
        asked_to_stop = True
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # a second Ctrl-C ends the process at once

    signal.signal(signal.SIGINT, stop)
    started = time.monotonic()
    try:
        with ProgressLine(console) as show:
            manifest = prepare(settings, show, lambda: asked_to_stop)
    except (ValueError, ImportError, RuntimeError, OSError) as error:
        advice = f". Make room in {settings.out}. What is done is kept: the same command resumes from here."
        is_full = getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
        raise SystemExit(f"{error}{advice if is_full else ''}") from error
    if manifest is None:
        console.print("Stopped. What is done is kept: the same command resumes from here.")
        return 130
    show_result(manifest, console)
    console.print(example(str(settings.out)), soft_wrap=True)
    speed = f", {show.speed} of text" if show.speed else ""
    console.print(f"Ready in {duration(time.monotonic() - started)}{speed}. Train on it:")
    source, vocab_size = quote_path(settings.out), manifest["tokenizer"]["vocab_size"]
    train = f"scape-gasloc train --config demo --data.source {source} --model.vocab_size {vocab_size}"
    console.print(here(train), soft_wrap=True)
    is_in_model_folder = Path(settings.tokenizer or "byte", "config.json").is_file()
    if is_hub_name(settings.tokenizer) or is_in_model_folder:
        start = f"--checkpoint.parameters_from {quote_path(settings.tokenizer)} --data.source {source}"
        console.print("Or fine-tune the model that the tokenizer belongs to:")
        console.print(here(f"scape-gasloc train --config finetune {start}"), soft_wrap=True)
    return 0


def command() -> int:
    return _cli.run(main, Settings, __doc__)
