"""The loader and the evaluation batches: order, division between workers, resume, bad settings."""

import itertools
import json
import math
import time

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scape_gasloc.data._loader import eval_batches, make_loader
from scape_gasloc.data._mixture import mixture
from scape_gasloc.data._shuffle import Order
from scape_gasloc.data.token_file import TokenFile, open_tokens, write_tokens

LENGTH = 4


def write_and_open(path, tokens, vocab_size):
    write_tokens(path, [tokens], vocab_size, "position")
    return open_tokens(path)


def numbered(folder, sequences: int, extra: int = 0) -> TokenFile:
    """A file whose token at position p is p: the first token of a window tells its number."""
    count = sequences * LENGTH + 1 + extra
    return write_and_open(folder / f"{count}.tokens", np.arange(count), count)


@pytest.fixture
def tokens_24(tmp_path):
    return numbered(tmp_path, 24)


def numbers(batch) -> list[int]:
    """Returns the window numbers of a batch, and checks that the rows are those windows."""
    tokens = batch["tokens"]
    assert tokens.dtype == np.int32
    first = tokens[:, :1]
    assert (tokens == first + np.arange(LENGTH + 1)).all()
    assert (first % LENGTH == 0).all()
    return (first[:, 0] // LENGTH).tolist()


def take(loader, n) -> list[list[int]]:
    return [numbers(batch) for batch in itertools.islice(loader, n)]


def order(loader, batches) -> list[int]:
    return list(itertools.chain.from_iterable(take(loader, batches)))


def loader_of(file, **changes):
    return make_loader(file, **({"global_batch": 4, "length": LENGTH, "seed": 0} | changes))


@settings(max_examples=30)
@given(
    sequences=st.integers(1, 40),
    extra=st.integers(0, LENGTH - 1),
    global_batch=st.integers(1, 8),
    seed=st.integers(0, 2**70),
)
def test_an_epoch_visits_every_window_at_most_once(tmp_path_factory, sequences, extra, global_batch, seed):
    file = numbered(tmp_path_factory.mktemp("t"), sequences, extra)
    if sequences < global_batch:
        with pytest.raises(ValueError, match=f"got {sequences} sequences"):
            loader_of(file, global_batch=global_batch, seed=seed)
        return
    with loader_of(file, global_batch=global_batch, seed=seed) as loader:
        assert loader.batches_per_epoch == sequences // global_batch
        for _ in range(3):
            batches = take(loader, loader.batches_per_epoch)
            assert {len(batch) for batch in batches} == {global_batch}
            seen = list(itertools.chain.from_iterable(batches))
            assert len(seen) == len(set(seen)) == sequences - sequences % global_batch
            assert set(seen) <= set(range(sequences))


def test_the_order_is_the_same_in_every_version(tokens_24):
    """A known answer: a run resumed after an upgrade must not silently continue in another order."""
    with loader_of(tokens_24, global_batch=8) as loader:
        assert take(loader, 4) == [
            [18, 8, 16, 7, 20, 13, 1, 0],
            [19, 17, 10, 9, 21, 15, 3, 2],
            [11, 6, 12, 14, 4, 23, 22, 5],
            [6, 20, 4, 13, 0, 7, 10, 16],
        ]


def test_each_epoch_of_each_seed_has_an_order_of_its_own(tokens_24):
    """grain adds the epoch to the seed: epoch 1 of seed 0 must not be epoch 0 of seed 1."""
    orders = []
    for seed in range(4):
        with loader_of(tokens_24, seed=seed) as loader:
            orders += [tuple(order(loader, 6)) for _ in range(4)]
    assert len(set(orders)) == 16


def test_the_shuffle_is_global(tmp_path):
    """Windows move far from their place, so that one worker does not read one document."""
    file = numbered(tmp_path, 1000)
    with loader_of(file, global_batch=1000) as loader:
        (moved,) = take(loader, 1)
    distance = np.abs(np.array(moved) - np.arange(1000)).mean()
    assert 280 < distance < 390  # a uniform permutation: 333 +- 8


@pytest.mark.parametrize("process_count", [1, 2, 4])
def test_processes_read_disjoint_blocks_of_the_same_batch(tokens_24, process_count):
    with loader_of(tokens_24, global_batch=8) as one:
        expected = take(one, 9)
    parts = []
    for index in range(process_count):
        changes = {"num_workers": 4, "process_index": index, "process_count": process_count}
        with loader_of(tokens_24, global_batch=8, **changes) as loader:
            parts.append(take(loader, 9))
    joined = [list(itertools.chain(*blocks)) for blocks in zip(*parts, strict=True)]
    assert joined == expected
    assert {len(block) for part in parts for block in part} == {8 // process_count}


@pytest.mark.sampled
@pytest.mark.parametrize("stop", [0, 5, 6, 13])
def test_resume_continues_with_the_next_batch(tokens_24, stop):
    """24 sequences, 6 batches an epoch; stops before, at and after the ends of epochs."""
    with loader_of(tokens_24) as loader:
        expected = take(loader, 18)
    with loader_of(tokens_24) as loader:
        before = take(loader, stop)
        time.sleep(0.01)  # let the threads run ahead of what was handed out
        state = json.loads(json.dumps(loader.get_state()))
    assert state["step"] == stop
    with loader_of(tokens_24, num_workers=2) as loader:
        loader.set_state(state)
        assert loader.step == stop
        assert before + take(loader, 18 - stop) == expected
        assert loader.get_state()["step"] == 18


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt])
def test_a_failed_read_loses_no_batch(tokens_24, monkeypatch, error):
    """The position stays that of the last batch handed out, also when Ctrl-C strikes inside of next()."""
    with loader_of(tokens_24) as loader:
        expected = take(loader, 6)
    read, failed = TokenFile.read_windows, []

    def fail_once(self, starts, length):
        if not failed and starts[0] // LENGTH == expected[2][0]:
            failed.append(True)
            raise error("once")
        return read(self, starts, length)

    monkeypatch.setattr(TokenFile, "read_windows", fail_once)
    with loader_of(tokens_24) as loader:
        got = take(loader, 2)
        with pytest.raises(error, match="once"):
            next(loader)
        assert loader.get_state()["step"] == 2
        assert got + take(loader, 4) == expected


def test_a_position_of_other_data_or_settings_is_refused(tokens_24, tmp_path):
    with loader_of(tokens_24) as loader:
        take(loader, 3)
        state = loader.get_state()
    for changes, message in [
        ({"global_batch": 8}, "global_batch was 4, is 8"),
        ({"length": 2}, "length was 4, is 2"),
        ({"seed": 1}, "seed was 0, is 1"),
    ]:
        with loader_of(tokens_24, **changes) as loader, pytest.raises(ValueError, match=message):
            loader.set_state(state)
    with loader_of(numbered(tmp_path, 24, extra=1)) as other:
        with pytest.raises(ValueError, match=r"checksum was .*count was 97, is 98"):
            other.set_state(state)
        assert other.step == 0
        with pytest.raises(ValueError, match="its step is -1"):
            other.set_state(other.get_state() | {"step": -1})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"global_batch": 6, "num_workers": 4}, "6 sequences for 4 workers"),
        ({"global_batch": 3, "num_workers": 4}, "3 sequences for 4 workers.*Use 4"),
        ({"num_workers": 2, "process_count": 4}, "2 workers in 4 processes"),
        ({"global_batch": 25}, "global batch of 25 sequences.*got 24 sequences of 4 .*97 tokens of"),
        ({"length": 97}, "got 0 sequences"),
    ],
)
def test_settings_that_cannot_work_are_refused(tokens_24, changes, message):
    with pytest.raises(ValueError, match=message):
        loader_of(tokens_24, **changes)


def test_a_file_of_one_token_is_refused(tmp_path):
    write_tokens(tmp_path / "one", [[5]], 257, "byte")
    file = open_tokens(tmp_path / "one")
    with pytest.raises(ValueError, match="got 0 sequences"):
        loader_of(file)
    with pytest.raises(ValueError, match=r"at least 2 tokens.*got 1"):
        eval_batches(file, 4, LENGTH)


def targets(batches) -> list[int]:
    found = []
    for batch in batches:
        tokens, weight = batch["tokens"], batch["weight"]
        assert (tokens.dtype, weight.dtype) == (np.int32, np.float32)
        assert tokens.shape == (weight.shape[0], weight.shape[1] + 1)
        counted = weight == 1
        assert (counted | (weight == 0)).all()
        # The token before a counted target is the one before it in the file.
        assert (tokens[:, 1:] - tokens[:, :-1])[counted].tolist() == [1] * int(counted.sum())
        found += tokens[:, 1:][counted].tolist()
    return found


@given(sequences=st.integers(0, 20), extra=st.integers(0, LENGTH - 1), global_batch=st.integers(1, 6))
def test_evaluation_counts_every_target_once(tmp_path_factory, sequences, extra, global_batch):
    if sequences + extra == 0:
        extra = 1
    file = numbered(tmp_path_factory.mktemp("t"), sequences, extra)
    batches = eval_batches(file, global_batch, LENGTH)
    assert targets(batches) == list(range(1, len(file)))
    assert targets(batches) == list(range(1, len(file))), "a second pass must give the same"
    assert len(list(batches)) == len(batches) == math.ceil(math.ceil((len(file) - 1) / LENGTH) / global_batch)
    assert {batch["tokens"].shape for batch in batches} == {(global_batch, LENGTH + 1)}


def test_a_limited_evaluation_is_spread_over_the_file(tmp_path):
    file = numbered(tmp_path, 100, extra=3)
    batches = eval_batches(file, 4, LENGTH, max_batches=5)
    assert len(batches) == 5
    first = [row[0] // LENGTH for batch in batches for row in batch["tokens"]]
    assert first == [i * 101 // 20 for i in range(20)]
    assert targets(eval_batches(file, 4, LENGTH, max_batches=1000)) == list(range(1, len(file)))
    with pytest.raises(ValueError, match="max_batches must be >= 1, got 0"):
        eval_batches(file, 4, LENGTH, max_batches=0)


@pytest.mark.parametrize("extra", [0, 3])
def test_processes_share_an_evaluation_batch(tmp_path, extra):
    file = numbered(tmp_path, 9, extra)
    whole = list(eval_batches(file, 4, LENGTH))
    parts = [
        list(eval_batches(file, 4, LENGTH, num_workers=4, process_index=i, process_count=2)) for i in range(2)
    ]
    for name in ("tokens", "weight"):
        joined = [np.concatenate([a[name], b[name]]) for a, b in zip(*parts, strict=True)]
        np.testing.assert_array_equal(joined, [batch[name] for batch in whole])
    with pytest.raises(ValueError, match="6 sequences for 4 workers"):
        eval_batches(file, 6, LENGTH, num_workers=4)


@pytest.mark.long
def test_a_mixture_gives_each_file_its_share(tmp_path):
    """Each file goes through its own epochs: every window once before any comes again."""
    files = [numbered(tmp_path, sequences) for sequences in (40, 12, 7)]
    sizes = np.cumsum([0, *map(len, files)])
    marked = [  # the same tokens in one numbering, so that a window tells its file
        write_and_open(tmp_path / f"m{i}.tokens", np.arange(len(file)) + sizes[i], int(sizes[-1]))
        for i, file in enumerate(files)
    ]
    text = mixture(marked, [5, 3, 2])
    loader = make_loader(text, global_batch=10, length=LENGTH, seed=3, num_workers=2)
    batches = [next(loader)["tokens"][:, 0] for _ in range(80)]
    found = np.searchsorted(sizes, np.concatenate(batches), side="right") - 1
    assert np.bincount(found[:800]).tolist() == pytest.approx([400, 240, 160], abs=2)
    for batch in batches:  # near its share in every single one
        counts = np.bincount(np.searchsorted(sizes, batch, side="right") - 1, minlength=3)
        assert np.abs(counts - [5, 3, 2]).max() <= 1
    for number, file in enumerate(files):
        times = np.unique(np.concatenate(batches)[found == number], return_counts=True)[1]
        assert len(times) == (len(file) - 1) // LENGTH and np.ptp(times) <= 1 < times.min()
    # Neither worker's rows are always of the same files.
    first_rows = np.searchsorted(sizes, [batch[0] for batch in batches], side="right") - 1
    assert set(first_rows.tolist()) == {0, 1, 2}
    state = loader.get_state()
    ahead = [next(loader)["tokens"] for _ in range(3)]
    again = make_loader(text, global_batch=10, length=LENGTH, seed=3, num_workers=10)
    again.set_state(json.loads(json.dumps(state)))
    assert all((next(again)["tokens"] == batch).all() for batch in ahead)
    other = make_loader(mixture(marked, [5, 3, 1]), global_batch=10, length=LENGTH, seed=3)
    with pytest.raises(ValueError, match="shares was"):
        other.set_state(state)


def test_a_mixture_is_evaluated_in_its_proportions(tmp_path):
    files = [
        write_and_open(tmp_path / "a.tokens", np.zeros(401, int), 2),
        write_and_open(tmp_path / "b.tokens", np.ones(41, int), 2),
    ]
    some = eval_batches(mixture(files, [3, 1]), 4, LENGTH, 4)
    ones = sum(int(batch["tokens"][:, 0].sum()) for batch in some)
    assert ones == 4 and len(some) == 4
    for limit in (None, 4):  # by their shares, however much of each is held out
        found = list(eval_batches(mixture(files, [3, 1]), 4, LENGTH, limit))
        total = sum(float(batch["weight"].sum()) for batch in found)
        of_ones = sum(float((batch["weight"] * batch["tokens"][:, 1:]).sum()) for batch in found)
        assert total == pytest.approx(440 if limit is None else 64) and of_ones == pytest.approx(total / 4)


def test_the_smallest_file_of_a_mixture_is_read_too(tmp_path):
    files = [write_and_open(tmp_path / f"{n}.tokens", np.full(n, n % 7), 7) for n in (400_000, 41)]
    order = Order([99_999, 10], mixture(files).shares, 1000, 0)
    found = np.concatenate([order(batch)[0] for batch in range(100)])
    assert 8 <= (found == 1).sum() <= 12


@pytest.mark.parametrize("near", [2, 100])
def test_a_shuffle_among_neighbours_stays_near(tokens_24, near):
    loader = loader_of(tokens_24, shuffle_near=near)
    first, second = order(loader, 6), order(loader, 6)
    assert sorted(first) == sorted(second) == list(range(24)) and first != second
    assert max(abs(place - number) for place, number in enumerate(first)) < near
    # What fills no batch is another part in each epoch.
    loader = loader_of(tokens_24, global_batch=5, shuffle_near=near)
    assert set(order(loader, 4 * 8)) == set(range(24))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda a, b: mixture([a, b], [1, 0]), "a positive number for each of the 2 files"),
        (lambda a, b: mixture([a, b], [1]), "a positive number for each of the 2 files"),
        (lambda a, b: mixture([a, b]), "must come from one tokenizer"),
    ],
)
def test_mixtures_that_cannot_be_are_refused(tmp_path, make, message):
    vocab = 100 if "number" in message else 200
    a, b = (write_and_open(tmp_path / f"{n}.tokens", np.arange(50), n) for n in (100, vocab + 0))
    with pytest.raises(ValueError, match=message):
        make(a, b)


def test_documents_are_distinguished(tmp_path):
    """Token 0 ends a document and opens the next one."""
    file = write_and_open(tmp_path / "x.tokens", [5, 6, 0, 7, 0, 0, 8, 9, 0], 10)
    (batch,) = eval_batches(file, 2, 4, end_of_text=0)
    assert batch["documents"].tolist() == [[0, 0, 1, 1], [1, 2, 2, 2]]
    batch = next(make_loader(file, global_batch=1, length=8, seed=0, end_of_text=0))
    assert batch["documents"].tolist() == [[0, 0, 1, 1, 2, 3, 3, 3]] and batch["documents"].dtype == np.int32
