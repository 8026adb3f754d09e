"""The byte tokenizer: round trips, broken text, ids of another tokenizer."""

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from scape_gasloc.data.tokenizer import ByteTokenizer, get_tokenizer

TOKENIZER = ByteTokenizer()


@example("")
@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_decode_inverts_encode(text):
    ids = TOKENIZER.encode(text)
    assert ids.max(initial=0) < 256
    assert TOKENIZER.decode(ids) == text


@given(st.text(st.characters()))
def test_any_text_encodes(text):
    """Also text with surrogates, which has no UTF-8 form of its own."""
    decoded = TOKENIZER.decode(TOKENIZER.encode(text))
    assert TOKENIZER.decode(TOKENIZER.encode(decoded)) == decoded


def test_ids_are_the_utf8_bytes():
    ids = TOKENIZER.encode("aé€")
    assert ids.tolist() == [0x61, 0xC3, 0xA9, 0xE2, 0x82, 0xAC]
    assert ids.dtype == np.uint16
    assert (TOKENIZER.name, TOKENIZER.vocab_size, TOKENIZER.end_of_text) == ("byte", 257, 256)


@pytest.mark.parametrize(
    ("text", "decoded"),
    [("a\udbc0b", "a\ufffdb"), ("\ud83d\ude00\udc00", "\U0001f600\ufffd")],
    ids=["lone", "pair"],
)
def test_surrogates_become_their_character_or_the_replacement(text, decoded):
    assert TOKENIZER.decode(TOKENIZER.encode(text)) == decoded


def test_broken_bytes_are_replaced_and_not_joined_over_an_end_of_text():
    assert TOKENIZER.decode([0x61, 0xFF, 0x62]) == "a\ufffdb"
    first, second = "é".encode()
    assert TOKENIZER.decode([first, 256, second]) == "\ufffd\ufffd"


@pytest.mark.parametrize("wrong", [257, 70000, -1])
def test_an_id_of_another_tokenizer_is_an_error(wrong):
    with pytest.raises(ValueError, match=rf"\[0, 256\], got {wrong} at position 2"):
        TOKENIZER.decode([1, 2, wrong, 4])


@pytest.mark.parametrize("ids", [[[1, 2], [3, 4]], [1.5]])
def test_decode_takes_one_sequence_of_integers(ids):
    with pytest.raises(ValueError, match="1-D array of integers"):
        TOKENIZER.decode(ids)


def test_built_in_tokenizers_by_name_are_found():
    assert get_tokenizer("byte") == TOKENIZER
    with pytest.raises(ValueError, match=r"one of 'byte', .* got 'bite'"):
        get_tokenizer("bite")
