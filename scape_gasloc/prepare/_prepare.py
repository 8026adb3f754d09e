"""Makes token files from text. Several processes encode the documents of a source, which are written in their order.

The output depends only on the source, the tokenizer and the settings. Every few seconds, everything so far is written to
OUT/.unfinished, with the position in the source. However a call ends, the next one resumes from there.
"""

import concurrent.futures
import contextlib
import dataclasses
import functools
import hashlib
import multiprocessing
import os
import pathlib
import platform
import shutil
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any

from _scape_common.imports import package_version
from scape_gasloc.data import _fast_tokenizer
from scape_gasloc.data.corpus import SPLITS, Split
from scape_gasloc.data.tokenizer import ByteTokenizer, Tokenizer, get_tokenizer
from scape_gasloc.migrations import MANIFEST_FORMAT
from scape_gasloc.prepare import _diagnostics, _encoder, _output_folder
from scape_gasloc.prepare._converter import Converter, WrongTokenizer
from scape_gasloc.prepare._diagnostics import describe_notes as describe_notes
from scape_gasloc.prepare._documents import Notes as Notes
from scape_gasloc.prepare._encoder import Encoded, Encoder
from scape_gasloc.prepare._output_folder import ASKED, MANIFEST, STATE, TOKENIZER, WORK, write_json
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.prepare._source import Source, open_source
from scape_gasloc.prepare._split_writer import PartWriter
from scape_gasloc.prepare._state import State
from scape_gasloc.text import _sources
from scape_gasloc.text._hub_source import PRESETS as PRESETS
from scape_gasloc.text._sources import Block

_COMMIT_SECS = 2.0

Show = Callable[[str, State, Source], None]
"""Shows the progress. It is called after each block with the name of the current work."""


def prepare(
    settings: Settings,
    show: Show = lambda doing, state, source: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> dict[str, Any] | None:
    """Makes the token files, or resumes an earlier call. Returns the manifest, or None if `should_stop` stopped it."""
    out = settings.out
    with _output_folder.lock(out) as work, contextlib.ExitStack() as stack:
        if settings.restart:
            _output_folder.clear(out)
        if State.load(work / STATE).written:  # The earlier call ended while it moved the files.
            _output_folder.complete(out)
        before, state = _output_folder.previous_request(out), State.load(work / STATE)
        # `before` is the request of an earlier call for this folder, or its manifest if it has finished.
        is_complete = (out / MANIFEST).exists()
        source, remarks = open_source(settings, before)
        if not settings.tokenizer and not isinstance(source, Converter):  # Ready ids have no default.
            settings = dataclasses.replace(settings, tokenizer="byte")
        request = {"format": MANIFEST_FORMAT, "settings": settings.as_json, "source": source.describe()}
        if before:
            _reconcile(before, request, settings, is_complete)
        if is_complete:
            return before
        if unused := _diagnostics.unused_flags(settings, source):
            raise ValueError(" ".join([*unused, "Leave that out."]))
        write_json(work / ASKED, request)
        tokenizer = _load_or_train_tokenizer(settings, source, work / TOKENIZER, show, should_stop)
        if tokenizer is None:
            return None
        writers = {}
        for split in SPLITS:
            counts = state.tokens[split], state.documents[split], state.prompts[split]
            writers[split] = PartWriter(work, split, tokenizer.vocab_size, *counts)
            stack.callback(writers[split].close)
        try:
            is_finished = _encode_source(settings, source, tokenizer, state, writers, show, should_stop)
            if not is_finished:
                return None
        except WrongTokenizer:
            _output_folder.clear_work(work)  # The call with another one then needs no --restart.
            raise
        problem = _diagnostics.data_error(settings, source, state.notes, state.documents)
        problem = problem or _diagnostics.loss_error(state, is_final=True)
        if problem:
            _output_folder.clear_work(work)
            raise problem
        remarks += _final_remarks(settings, source, tokenizer, state)
        manifest = request | _finalize_files(tokenizer, state, writers, work)
        write_json(work / MANIFEST, manifest | ({"remarks": remarks} if remarks else {}))
        state.written = True
        state.save(work / STATE)
        return _output_folder.complete(out)


def _final_remarks(settings: Settings, source: Source, tokenizer: Tokenizer, state: State) -> tuple[str, ...]:
    """Returns the sentences for the user that depend on the whole source: how it was converted, and needless flags."""
    of_conversion = (
        source.remarks(tokenizer, sum(state.tokens.values())) if isinstance(source, Converter) else ()
    )
    documents_read = sum(state.documents.values()) + sum(state.notes.counts.values())
    return of_conversion + _diagnostics.unused_flags(settings, source, documents_read)


def _reconcile(
    before: dict[str, Any], request: dict[str, Any], settings: Settings, is_complete: bool
) -> None:
    """Raises ValueError if an earlier call encoded text for another request. If it encoded none, drops its work."""
    work = settings.out / WORK
    if is_complete or (work / STATE).exists():
        _output_folder.check_same(before, request, settings.out)
    elif before != request:
        _output_folder.clear_work(work)


def _encode_source(
    settings: Settings,
    source: Source,
    tokenizer: Tokenizer,
    state: State,
    writers: dict[Split, PartWriter],
    show: Show,
    should_stop: Callable[[], bool],
) -> bool:
    """Encodes the rest of the source. Returns False if `should_stop` stopped it."""

    def commit() -> None:
        for writer in writers.values():
            writer.commit()
        state.save(settings.out / WORK / STATE)

    def has_read_enough() -> bool:
        """Returns whether --max-text-mb is reached, or so much is lost that reading on makes no sense."""
        if isinstance(source, Converter):  # It applies that limit itself.
            return False
        # Files for validation are read first, and in full.
        splits = ("train",) if getattr(source, "validation", ()) else SPLITS
        is_full = sum(state.text_bytes[x] for x in splits) >= settings.max_text_mb * 1e6
        loses_much = _diagnostics.loss_error(state, is_final=False) is not None
        return is_full or loses_much or _diagnostics.has_too_many_faults(state.notes, state.documents)

    next_commit, stopped = time.monotonic() + _COMMIT_SECS, False
    with contextlib.closing(_encoded_blocks(settings, source, tokenizer, state.position)) as blocks:
        while not has_read_enough() and not stopped:
            pair = next(blocks, None)
            if pair is None:
                break
            block, encoded = pair
            for split, writer in writers.items():
                writer.add(encoded.parts[split])
            state.add(block, encoded)
            show("encoding", state, source)
            commit_start = time.monotonic()
            if commit_start > next_commit:
                commit()
                # On a busy disk this takes seconds, which should not be more than a tenth of the time.
                next_commit = time.monotonic() + max(_COMMIT_SECS, 9 * (time.monotonic() - commit_start))
            stopped = should_stop()
    commit()
    return not stopped


def _encoded_blocks(
    settings: Settings, source: Source, tokenizer: Tokenizer, position: _sources.Position
) -> Generator[tuple[Block, Encoded]]:
    """Yields blocks and their tokens, in the order of the source."""
    if isinstance(source, Converter):
        yield from source.convert_blocks(tokenizer, position)
        return
    workers = settings.workers or os.process_cpu_count() or 1
    blocks = source.blocks(position)
    if workers == 1:
        encoder = Encoder(tokenizer, *settings.for_encoder)
        yield from ((block, encoder(block)) for block in blocks)
        return
    spec = "byte" if isinstance(tokenizer, ByteTokenizer) else str(settings.out / WORK / TOKENIZER)
    # A forked process could inherit locks from the threads of pyarrow and datasets.
    context = multiprocessing.get_context("spawn")
    start_worker = functools.partial(_encoder.start_worker, spec, *settings.for_encoder)
    pool = concurrent.futures.ProcessPoolExecutor(workers, context, start_worker)
    try:
        yield from pool.map(_encoder.encode, blocks, buffersize=2 * workers)
    except concurrent.futures.process.BrokenProcessPool as error:
        raise RuntimeError(
            "a process that encodes was killed, probably because memory ran out. Start again with fewer --workers: it "
            "continues from here."
        ) from error
    finally:
        pool.shutdown(cancel_futures=True)


def _load_or_train_tokenizer(
    settings: Settings, source: Source, folder: pathlib.Path, show: Show, should_stop: Callable[[], bool]
) -> Tokenizer | None:
    """Returns the tokenizer, which is trained, loaded, or left by an earlier call, or None if training was stopped."""
    if folder.exists():
        return get_tokenizer(folder)
    tokenizer: Tokenizer | None
    if isinstance(source, Converter):
        tokenizer = source.tokenizer()
    elif settings.tokenizer.startswith("train:"):
        tokenizer = _train_tokenizer(settings, source, show, should_stop)
        if tokenizer is None:
            return None
    else:
        tokenizer = get_tokenizer(settings.tokenizer)
    # The folder gets its name only when it is complete, since a later call takes it as it is.
    partial = folder.with_name("tokenizer.partial")
    shutil.rmtree(partial, ignore_errors=True)
    tokenizer.save(partial)
    os.replace(partial, folder)
    return tokenizer


def _train_tokenizer(
    settings: Settings, source: Source, show: Show, should_stop: Callable[[], bool]
) -> Tokenizer | None:
    """Trains a tokenizer on the training split of the source. Returns None if `should_stop` stopped it."""
    size = settings.tokenizer.removeprefix("train:")
    if not size.isdecimal():
        raise ValueError(
            f"--tokenizer {settings.tokenizer!r} does not give the size of the vocabulary to train. Use train:32000."
        )
    # The encoder only selects texts, so any tokenizer will do.
    encoder = Encoder(ByteTokenizer(), *settings.for_encoder)

    def texts() -> Iterator[str]:
        state = State()
        for block in source.blocks():
            for text in encoder.texts(block, "train", state.notes):
                state.documents["train"] += 1
                state.text_bytes["train"] += len(text)
                yield text
            state.position, state.read = block.after, block.read
            show("reading for the tokenizer", state, source)
            is_full = state.text_bytes["train"] >= settings.train_text_mb * 1e6
            if should_stop() or is_full or _diagnostics.has_too_many_faults(state.notes, state.documents):
                return

    tokenizer = _fast_tokenizer.train(texts(), int(size))
    return None if should_stop() else tokenizer


def _finalize_files(
    tokenizer: Tokenizer, state: State, writers: dict[Split, PartWriter], work: pathlib.Path
) -> dict[str, Any]:
    """Completes the files. Returns the part of the manifest that describes them."""
    parts = {}
    for split, writer in writers.items():
        tokens = state.tokens[split]
        part = {"documents": state.documents[split], "tokens": tokens, "text_bytes": state.text_bytes[split]}
        if state.prompts[split]:
            part["answer_tokens"] = tokens - state.prompt_tokens[split]
        if state.lost_bytes[split]:
            part["lost_bytes"] = state.lost_bytes[split]
        parts[split] = {**part, "blake2b": writer.finish(tokenizer.name)}
    digests = {}
    for file in sorted((work / TOKENIZER).iterdir()):
        shutil.copyfile(file, work / file.name)
        digests[file.name] = hashlib.blake2b(file.read_bytes(), digest_size=16).hexdigest()
    names = ("datasets", "numpy", "pyarrow", "rustbpe", "tiktoken", "tokenizers")
    return {
        "tokenizer": {
            "name": tokenizer.name,
            "vocab_size": tokenizer.vocab_size,
            "end_of_text": tokenizer.end_of_text,
            "blake2b": digests,
        },
        "parts": parts,
        "notes": state.notes.as_json(),
        "versions": {"python": platform.python_version()} | {name: package_version(name) for name in names},
    }
