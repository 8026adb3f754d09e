"""Both releases of `tokenizers` give the same ids, loss masks and counts of lost text."""

import os
import pickle
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scape_gasloc.data._fast_tokenizer import train
from scape_gasloc.data.tokenizer import get_tokenizer
from tests.scape_gasloc.chat_models import save_tokenizer
from tests.scape_gasloc.data.test_special_tokens import LIKE_LLAMA, LOSING, changed

PIECES = ["the", " tide", " ", "\n", "\n\n", "a", "b", "A", "日本", "é", ",", "<|endoftext|>"]
TURNS = st.lists(
    st.lists(st.sampled_from(PIECES), min_size=1, max_size=4).map("".join), min_size=3, max_size=3
)
TOKENIZERS = {
    "merges across turns": train(["the tide\n\n  ab ba aab日本é,\n\n"] * 3, 290),
    "lower case": changed(lambda x: x.update(normalizer={"type": "Lowercase"})),
    "like Llama": LIKE_LLAMA,
}


@pytest.mark.parametrize("name", TOKENIZERS)
@settings(max_examples=200)
@given(turns=TURNS)
def test_an_answer_is_found_without_offsets_too(name, turns):
    backend, text = TOKENIZERS[name]._special.full_tokenizer, "".join(turns)
    spans = [(len(turns[0]), len(turns[0] + turns[1]))]
    assert (
        backend._spans_by_prefixes(text, spans)[1].tolist()
        == backend._spans_by_offsets(text, spans)[1].tolist()
    )


OBSERVE = r"""
import pickle, sys, tokenizers
from scape_gasloc.data._fast_tokenizer import train
print(tokenizers.__version__, train(["the tide comes in twice a day"], 270).name, sep="\n")
for x in pickle.load(sys.stdin.buffer):
    for text in "ab a日本 b", "<s>a b</s><|im_start|>The tide\n\n<|endoftext|> é":
        ids = x.encode(text)
        print(x.name, x.beginning, ids, x.lost_bytes(text, ids), ascii(x.decode(ids)), x.encode_spans(text, [(3, 6)]))
"""


@pytest.mark.weekly
def test_the_newest_release_agrees_with_the_pinned_one(tmp_path):
    install = ["install", "--quiet", "--no-deps", "--target", str(tmp_path / "newest"), "tokenizers"]
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    with_first = get_tokenizer(save_tokenizer(tmp_path / "chat", adds_first=True))
    given = pickle.dumps([with_first, *TOKENIZERS.values(), *(x for x, _ in LOSING.values())])

    def observe(path):
        environment = os.environ | {"PYTHONPATH": str(path)}
        command = [sys.executable, "-W", "error", "-c", OBSERVE]
        return subprocess.check_output(command, input=given, env=environment).decode().splitlines()

    pinned, newest = observe(tmp_path), observe(tmp_path / "newest")
    assert newest[0] != pinned[0] and newest[1:] == pinned[1:]
