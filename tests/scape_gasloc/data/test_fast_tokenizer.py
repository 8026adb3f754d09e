"""Tokenizers of files: tiktoken gives the ids of `tokenizers`, special tokens are text, files stay as they are."""

import json
import pickle
import sys
import sysconfig
from pathlib import Path

import numpy as np
import pytest
import tiktoken
import tokenizers
from hypothesis import given, settings
from hypothesis import strategies as st

from scape_gasloc.data import _fast_tokenizer
from scape_gasloc.data.tokenizer import ByteTokenizer, get_tokenizer
from tests.helpers import long

LIBRARY = Path(sysconfig.get_path("stdlib"))
LLAMA3 = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|"
LLAMA3 += r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
END = "<|endoftext|>"


def trained():
    texts = [(LIBRARY / name).read_text(encoding="utf-8") for name in ("ast.py", "this.py", "locale.py")]
    return _fast_tokenizer.train([*texts, "日本語 ½ é — “so”, 日本 \U0001f600"], 700)


GPT2 = trained()


def like_llama3():
    """The same merges under the splitting of Llama 3, and its way with whole words."""
    changed = json.loads(GPT2._files["tokenizer.json"])
    split = {"type": "Split", "pattern": {"Regex": LLAMA3}, "behavior": "Isolated", "invert": False}
    bytes_only = changed["pre_tokenizer"] | {"use_regex": False}
    changed["pre_tokenizer"] = {"type": "Sequence", "pretokenizers": [split, bytes_only]}
    changed["model"]["ignore_merges"] = True
    changed["normalizer"] = {"type": "NFC"}
    return _fast_tokenizer.FastTokenizer({"tokenizer.json": json.dumps(changed).encode()}, "test")


TOKENIZERS = {"gpt2": GPT2, "llama3": like_llama3()}
TEXT = st.text(
    st.one_of(
        st.characters(exclude_categories=["Cs"]), st.sampled_from(" \n\r\t'sSlLtT19aé\u017f\u00a0\u2028")
    )
)


def by_the_library(tokenizer, text):
    plain = tokenizers.Tokenizer.from_str(tokenizer._files["tokenizer.json"].decode())
    plain.encode_special_tokens = True
    return plain.encode(text, add_special_tokens=False).ids


@pytest.mark.parametrize("kind", TOKENIZERS)
@settings(max_examples=300)
@given(text=TEXT)
def test_ids_match_the_tokenizers_library(kind, text):
    tokenizer = TOKENIZERS[kind]
    assert (
        tokenizer._byte_level.encode(text).tolist()
        == tokenizer._tokenizer.encode(text, add_special_tokens=False).ids
    )


@pytest.mark.parametrize("beyond", ["", " \U0001f600\U0001f600 x", "\U0001f600 x\U0001d400y \U0001d7d81"])
@pytest.mark.parametrize("kind", TOKENIZERS)
def test_ids_of_real_text_are_the_librarys(kind, beyond):
    tokenizer = TOKENIZERS[kind]
    text = (LIBRARY / "argparse.py").read_text() + beyond
    ids = tokenizer.encode(text)
    assert ids.tolist() == by_the_library(tokenizer, text)
    assert tokenizer.decode(ids) == text
    assert tokenizer.is_fast


@pytest.mark.parametrize("kind", TOKENIZERS)
def test_a_special_tokens_string_is_text_unless_asked(kind):
    tokenizer = TOKENIZERS[kind]
    text = f"a{END}b"
    ids = tokenizer.encode(text)
    assert tokenizer.end_of_text not in ids and tokenizer.decode(ids) == text
    asked = tokenizer.encode(text, special_tokens=True)
    assert np.count_nonzero(asked == tokenizer.end_of_text) == 1 and tokenizer.decode(asked) == "ab"
    assert tokenizer.decode(asked, special_tokens=True) == text
    assert tokenizer.encode(text).tolist() == ids.tolist()


@pytest.mark.parametrize("kind", [r"\p{L}", r"\p{N}", r"\s"])
def test_tiktoken_and_tokenizers_know_the_same_characters(kind):
    """A release with a newer Unicode in one of them would split words elsewhere."""
    text = "".join(map(chr, [*range(0xD800), *range(0xE000, 0x20000)]))
    others = tokenizers.pre_tokenizers.Split(tokenizers.Regex(f"[^{kind}]+"), "removed")
    ranks = {bytes([byte]): byte for byte in range(256)}
    encoding = tiktoken.Encoding("", pat_str=kind, mergeable_ranks=ranks, special_tokens={})
    matches = encoding.decode(encoding.encode_ordinary(text))
    assert matches == "".join(piece for piece, _ in others.pre_tokenize_str(text))


def test_special_token_string_is_text_without_tiktoken_too(tmp_path):
    ByteTokenizer().save(tmp_path)
    assert get_tokenizer(tmp_path) == ByteTokenizer()
    tokenizer = _fast_tokenizer.load(tmp_path)
    assert not tokenizer.is_fast
    assert tokenizer.encode(f"é{END}").tolist() == list(f"é{END}".encode())


def test_ids_are_the_same_without_tiktoken(monkeypatch):
    monkeypatch.setitem(sys.modules, "tiktoken", None)
    plain = pickle.loads(pickle.dumps(GPT2))
    assert not plain.is_fast and plain.encode(LLAMA3).tolist() == GPT2.encode(LLAMA3).tolist()


def test_other_added_tokens_are_found_in_the_text():
    changed = json.loads(GPT2._files["tokenizer.json"])
    think = {"id": 700, "content": "<think>", "special": False}
    changed["added_tokens"].append(changed["added_tokens"][0] | think)
    tokenizer = _fast_tokenizer.FastTokenizer({"tokenizer.json": json.dumps(changed).encode()}, "test")
    assert tokenizer.is_fast and tokenizer.vocab_size == 701
    assert 700 in tokenizer.encode("so <think> on") and 700 not in tokenizer.encode("so <think on")


@pytest.mark.parametrize("character", ["^", " "])
def test_a_word_of_a_million_characters_round_trips(character):
    text = character * 1_000_000 + "x"
    assert GPT2.decode(GPT2.encode(text)) == text


def test_lone_surrogates_are_replaced():
    assert GPT2.decode(GPT2.encode("a\udbc0b")) == "a\ufffdb"


def test_ids_of_another_tokenizer_are_an_error():
    with pytest.raises(ValueError, match=r"\[0, 700\).* got id 70000 at position 1"):
        GPT2.decode([1, 70000])


def test_training_gives_the_same_again():
    assert trained().name == GPT2.name
    assert (GPT2.vocab_size, GPT2.end_of_text) == (700, 0)
    with pytest.raises(ValueError, match=r"257 .* got 256"):
        _fast_tokenizer.train(["text"], 256)


def test_training_is_not_held_up_by_a_long_word():
    assert _fast_tokenizer.train(["^" * 1_000_000 + " " * 1_000_000 + "text"], 300).vocab_size >= 257


def test_saved_files_are_the_same_tokenizer(tmp_path):
    GPT2.save(tmp_path)
    text = f"def f(x):\n    return 'é' {END}"
    for source in (tmp_path, tmp_path / "tokenizer.json"):
        again = get_tokenizer(source)
        assert again.name == GPT2.name and again.encode(text).tolist() == GPT2.encode(text).tolist()
    assert pickle.loads(pickle.dumps(GPT2)).name == GPT2.name


@long
@pytest.mark.parametrize("tokenizer", [GPT2, ByteTokenizer()], ids=["trained", "byte"])
def test_transformers_reads_what_is_saved(tokenizer, tmp_path):
    transformers = pytest.importorskip("transformers", reason="transformers is not installed: make ecosystem")
    tokenizer.save(tmp_path)
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path)
    # The words of the byte tokenizer's control token are text there, too.
    text = "  def f(x):\n\treturn  'né' # 日本 a\0b" + END * (tokenizer is not GPT2)
    assert theirs(text)["input_ids"] == tokenizer.encode(text).tolist()
    assert theirs.decode(tokenizer.encode(text)) == text
    assert (theirs.eos_token, theirs.eos_token_id) == (END, tokenizer.end_of_text)
    assert len(theirs) == tokenizer.vocab_size


def test_gpt2_vocab_and_merges_files_load(tmp_path):
    """As OpenAI names them; the vocabulary's order is theirs, with the end of text last."""
    model = json.loads(GPT2._files["tokenizer.json"])["model"]
    words = sorted((id, word) for word, id in model["vocab"].items() if word != END)
    vocabulary = {word: i for i, (_, word) in enumerate(words)} | {END: len(words)}
    (tmp_path / "encoder.json").write_text(json.dumps(vocabulary))
    (tmp_path / "vocab.bpe").write_text(
        "#version: 0.2\n" + "".join(f"{a} {b}\n" for a, b in model["merges"]), "utf-8"
    )
    tokenizer = get_tokenizer(tmp_path)
    assert (tokenizer.end_of_text, tokenizer.vocab_size) == (699, 700)
    text = "import os\n\n\nclass A:  # né"
    assert (tokenizer.encode(text) + 1).tolist() == GPT2.encode(text).tolist()


def test_a_name_is_looked_up_in_the_hubs_cache(tmp_path, monkeypatch):
    """As the hub's own library lays it out; without a network here."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(
        ValueError, match=r"'gpt2' could not be fetched from the hub or its cache: .* give a folder"
    ):
        get_tokenizer("gpt2")
    model = tmp_path / "models--some--model"
    (model / "refs").mkdir(parents=True)
    (model / "refs" / "main").write_text("0" * 40)
    GPT2.save(model / "snapshots" / ("0" * 40))
    assert get_tokenizer("some/model").name == GPT2.name


def test_a_folder_without_a_tokenizer_is_refused(tmp_path):
    with pytest.raises(ValueError, match=f"no tokenizer in {tmp_path}: it has neither"):
        get_tokenizer(tmp_path)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"tokenizer_config.json": b'{"eos_token": "<bye>"}'}, "'<bye>', .* is not in the vocabulary"),
        ({"tokenizer_config.json": b"[]"}, "tokenizer_config.json of .* is not a JSON object"),
        ({"tokenizer.json": b"{}"}, "must hold the tokenizer.json of a fast tokenizer"),
    ],
)
def test_wrong_files_are_refused(tmp_path, changes, message):
    GPT2.save(tmp_path)
    for name, data in changes.items():
        (tmp_path / name).write_bytes(data)
    with pytest.raises(ValueError, match=message):
        get_tokenizer(tmp_path)


def test_a_vocabulary_other_than_the_manifests_is_an_error(tmp_path):
    GPT2.save(tmp_path)
    told = {"name": GPT2.name, "vocab_size": 700}
    (tmp_path / "manifest.json").write_text(json.dumps({"tokenizer": told}))
    assert get_tokenizer(tmp_path).name == GPT2.name
    TOKENIZERS["llama3"].save(tmp_path)
    with pytest.raises(
        ValueError, match=f"were made with tokenizer '{GPT2.name}' of 700 ids, but .* is 'bpe-700-"
    ):
        get_tokenizer(tmp_path)
    (tmp_path / "manifest.json").write_text(json.dumps({"tokenizer": {"name": "byte", "vocab_size": 257}}))
    assert get_tokenizer(tmp_path) == ByteTokenizer()
