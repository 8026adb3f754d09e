"""Tokens as a model of the hub knows them: special tokens, chat templates, tokenizers saved again, unknown text, bytes."""

import json

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, normalizers, pre_tokenizers
from tokenizers.models import BPE, Unigram, WordPiece

from scape_gasloc.chats.template import ChatRejected
from scape_gasloc.data._fast_tokenizer import FastTokenizer, train
from scape_gasloc.data._text_bytes import TextBytes
from scape_gasloc.data._tokenizer_comparison import difference
from scape_gasloc.data.tokenizer import get_tokenizer
from tests.scape_gasloc.chat_models import BOS, END, END_OF_TEXT, EOS, START, TEMPLATES, chat, save_tokenizer

CHAT = chat("Say <b>hi</b>", "<think>hm</think> hi é ", "hi é", "hi é")


def special(ids):
    return [id for id in ids.tolist() if id >= END_OF_TEXT]


@pytest.mark.parametrize(
    ("template", "end", "text", "expected"),
    [
        ("chatml", "<|im_end|>", "<|im_start|>user\nHi<|im_end|>\n", [START, END]),
        (None, "<|im_end|>", "<|im_start|>user\nHi<|im_end|>\n", [START, END]),
        ("chatml", "<|im_end|>", "It ends with <|im_end|>, not <|im_en.", []),
        ("chatml", "<|endoftext|>", "<|im_start|>a<|endoftext|>b<|im_end|>", [START, END]),
        ("inst", "</s>", "<s>[INST] Hi [/INST]Hello</s>", [BOS, EOS]),
        ("inst", "</s>", "HTML has <s>struck</s> words", [BOS]),
    ],
)
def test_only_the_end_of_a_plain_document_stays_text(tmp_path, template, end, text, expected):
    tokenizer = get_tokenizer(save_tokenizer(tmp_path / "t", template, end=end))
    assert special(ids := tokenizer.encode(text)) == expected
    assert tokenizer.decode(ids, special_tokens=True) == text
    theirs = Tokenizer.from_file(str(tmp_path / "t" / "tokenizer.json"))
    assert tokenizer.encode(text, special_tokens=True).tolist() == theirs.encode(text).ids


def test_settings_may_say_that_special_tokens_are_text(tmp_path):
    folder = save_tokenizer(tmp_path / "t")
    (folder / "tokenizer_config.json").write_text('{"split_special_tokens": true}')
    assert not special(get_tokenizer(folder).encode("<|im_start|><|endoftext|>", special_tokens=True))


ANSWERS = {
    "chatml": "<think>hm</think> hi é <|im_end|>hi é<|im_end|>",
    "without a prompt for the answer": "<think>hm</think> hi é <|im_end|>hi é<|im_end|>",
    "inst": "<think>hm</think> hi é</s>hi é</s>",
    "thinking": " hi é <|im_end|><think></think>hi é<|im_end|>",
    "marked": "<think>hm</think> hi é </s>hi é</s>",
    "plain": "<think>hm</think> hi é hi é",
}


@pytest.mark.parametrize("name", TEMPLATES)
def test_answers_are_found_with_the_token_that_ends_them(tmp_path, name):
    tokenizer = get_tokenizer(save_tokenizer(tmp_path / "t", name, end="</s>"))
    text, spans = tokenizer.template.render_with_spans(CHAT)
    ids, counted = tokenizer.encode_spans(text, spans)
    assert text == tokenizer.template.render(CHAT) == tokenizer.decode(ids, special_tokens=True)
    assert tokenizer.decode(ids[counted], special_tokens=True) == ANSWERS[name]


@pytest.mark.long
@pytest.mark.parametrize("name", TEMPLATES)
def test_chats_have_the_ids_of_transformers(tmp_path, name):
    transformers = pytest.importorskip("transformers")
    ours = get_tokenizer(folder := save_tokenizer(tmp_path / "t", name, end="</s>", adds_first=True))
    theirs = transformers.AutoTokenizer.from_pretrained(folder)
    ids, counted = ours.encode_spans(*ours.template.render_with_spans(CHAT))
    expected = theirs.apply_chat_template(CHAT, return_assistant_tokens_mask=name == "marked")
    assert ids.tolist() == expected["input_ids"]
    assert counted.tolist() == expected.get("assistant_masks", counted.tolist())
    prompt = theirs.apply_chat_template(CHAT[:3], add_generation_prompt=True, tokenize=False)
    assert ours.template.render(CHAT[:3], answer_next=True) == prompt


def test_templates_that_refuse_or_are_broken_are_refused(tmp_path):
    folder = save_tokenizer(tmp_path / "t", "inst")
    with pytest.raises(ChatRejected, match="Roles must alternate"):
        get_tokenizer(folder).template.render(CHAT[1:])
    (folder / "chat_template.jinja").write_text("{{ messages.__class__.__mro__ }}")
    with pytest.raises(ChatRejected, match="unsafe"):
        get_tokenizer(folder).template.render(CHAT)
    (folder / "chat_template.jinja").write_text("{% for m in messages %}")
    with pytest.raises(ValueError, match="is no valid Jinja"):
        get_tokenizer(folder).template.render(CHAT)


TRAINED = train(["the tide comes in twice a day, 2024 times in 日本"] * 3, 290)


def changed(change, **settings):
    content = json.loads(TRAINED._files["tokenizer.json"])
    change(content)
    files = {"tokenizer.json": content, "tokenizer_config.json": settings}
    return FastTokenizer({name: json.dumps(x).encode() for name, x in files.items()}, "test")


def spell_otherwise(content):
    content["model"]["merges"] = [" ".join(merge) for merge in content["model"]["merges"]]
    content["pre_tokenizer"] = {"type": "Sequence", "pretokenizers": [content["pre_tokenizer"]]}
    del content["model"]["ignore_merges"]


def swap_ids(content):
    vocabulary = content["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]


@pytest.mark.parametrize(
    ("change", "settings", "expected"),
    [
        (spell_otherwise, {}, None),
        (swap_ids, {}, "their vocabularies differ"),
        (lambda x: x["model"]["merges"].pop(), {}, "they cut text differently"),
        (lambda x: x.update(normalizer={"type": "Lowercase"}), {}, "they cut text differently"),
        (lambda x: x["pre_tokenizer"].update(add_prefix_space=True), {}, "they cut text differently"),
        (lambda x: None, {"eos_token": "!"}, "they end documents with <|endoftext|> and !"),
    ],
)
def test_tokenizers_are_compared_by_what_they_do(change, settings, expected):
    other = changed(change, **settings)
    assert other.name != TRAINED.name and difference(TRAINED, other) == expected


def built(model, pre_tokenizer, decoder=None):
    tokenizer = Tokenizer(model)
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizer, decoder
    tokenizer.normalizer = normalizers.NFC()
    tokenizer.add_special_tokens(["</s>", "<unk>"])
    return FastTokenizer({"tokenizer.json": tokenizer.to_str().encode()}, "test")


LETTERS = {token: id for id, token in enumerate(["</s>", "<unk>", "▁", "a", "b", "Ġ", "##b"])}
LIKE_LLAMA = built(
    BPE(LETTERS | {f"<0x{i:02X}>": 7 + i for i in range(256)}, [], unk_token="<unk>", byte_fallback=True),
    pre_tokenizers.Metaspace(),
    decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1)]
    ),
)
LOSING = {
    "unigram": (built(Unigram([(x, -1.0) for x in LETTERS], 1), pre_tokenizers.Metaspace()), 6),
    "whole words": (built(WordPiece(LETTERS, unk_token="<unk>"), pre_tokenizers.Whitespace()), 7),
    "dropped": (
        built(BPE(LETTERS, []), pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()),
        6,
    ),
    "bytes in reserve": (LIKE_LLAMA, 0),
    "bytes": (TRAINED, 0),
}


@pytest.mark.parametrize("name", LOSING)
def test_lost_text_is_counted(name):
    tokenizer, lost = LOSING[name]
    for text, expected in (("ab a日本 b", lost), ("ab a b", 0)):
        assert tokenizer.lost_bytes(text, tokenizer.encode(text)) == expected


@pytest.mark.parametrize("tokenizer", [TRAINED, LIKE_LLAMA, get_tokenizer("byte")])
def test_bytes_of_tokens_match_the_text(tokenizer):
    texts, end = ["the tide 日本語", "a b é \ufffd", "ab"], [tokenizer.end_of_text]
    tokens = np.concatenate([end, *(np.append(tokenizer.encode(text), end) for text in texts)])
    assert TextBytes(tokenizer).of_targets(tokens).sum() == len("".join(texts).encode())
