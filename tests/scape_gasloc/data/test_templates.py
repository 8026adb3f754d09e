"""Chat templates that are strict, named, slow or hostile, and chats that are long."""

import datetime
import json
import tracemalloc

import numpy as np
import pytest
from tokenizers import Tokenizer, normalizers
from tokenizers.models import BPE
from tokenizers.trainers import BpeTrainer

from scape_gasloc.chats.template import ChatRejected, ChatTemplate
from scape_gasloc.data import _windowed_encoding
from scape_gasloc.data._fast_tokenizer import train
from scape_gasloc.data.tokenizer import get_tokenizer
from tests.scape_gasloc.chat_models import CHATML, SPECIAL, TEMPLATES, chat, save_tokenizer


def template(source):
    return ChatTemplate(source, {"eos_token": "</s>", "bos_token": "<s>"}, SPECIAL, "the model")


def answers(source, messages):
    text, spans = template(source).render_with_spans(messages)
    return [text[start:end] for start, end in spans]


CALLS = TEMPLATES["chatml"].replace(
    "m.content", "m.tool_calls[0].function | tojson if m.tool_calls else m.content"
)
ALTERNATE = (
    "{% for m in messages if m.role != 'tool' and not m.tool_calls %}{% if m.role != loop.cycle('user', 'assistant') %}"
    "{{ raise_exception('no') }}{% endif %}{% endfor %}"
)
PAIRED = (
    "{% for m in messages %}{% if m.role == 'tool' and not loop.previtem.tool_calls %}{{ raise_exception('no') }}"
    "{% endif %}{% endfor %}"
)


@pytest.mark.parametrize("rule", ["", ALTERNATE, PAIRED, ALTERNATE + PAIRED])
def test_calls_are_learned_under_strict_rules(rule):
    call = {"name": "tide", "arguments": {"port": "Cork"}}
    turns = [
        {"role": "assistant", "content": "", "tool_calls": [{"function": call}]},
        {"role": "tool", "content": {"m": 3}},
    ]
    question, answer = chat("How high?", "Three.")
    expected = [f"{json.dumps(call)}<|im_end|>", "Three.<|im_end|>"] * 3
    assert answers(rule + CALLS, [question, *turns, answer] * 3) == expected


def test_results_that_a_template_writes_into_the_calling_turn_are_not_learned():
    """As Gemma 4's does. A call without a result ends where the result would begin."""
    source = (
        "{% for m in messages %}{% if m.role != 'tool' %}<|im_start|>{{ m.role }}\n{% endif %}"
        "{% if m.tool_calls %}{{ m.tool_calls[0].function.name }}()<s>"
        "{% if not loop.last %}got {{ loop.nextitem.content }}</s>{% endif %}{{ m.content }}"
        "{% elif m.role != 'tool' %}{{ m.content }}<|im_end|>\n{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    call = {
        "role": "assistant",
        "content": "",
        "tool_calls": [{"function": {"name": "tide", "arguments": {}}}],
    }
    question, answer = chat("How high?", "Three.")
    learned = answers(source, [question, call, {"role": "tool", "content": "3 m"}, answer] * 2)
    assert learned[0] == "tide()<s>" and learned[-1] == "Three.<|im_end|>"
    assert "".join(learned).count("tide()") == 2 and "3 m" not in "".join(learned)


@pytest.mark.parametrize("name", TEMPLATES)
def test_the_renderings_do_not_grow_with_the_turns(name, monkeypatch):
    made, calls = template(TEMPLATES[name]), []
    monkeypatch.setattr(made, "_program", lambda values, run=made._program: calls.append(1) or run(values))
    text, spans = made.render_with_spans(chat(*(f"turn {i}" for i in range(200))))
    assert [text[start:end].split("<think></think>")[-1].split("<")[0] for start, end in spans] == [
        f"turn {i}" for i in range(1, 200, 2)
    ]
    assert len(calls) < 10


def test_a_mark_counts_also_where_the_template_marks_more_than_answers():
    source = "{% for m in messages %}{% generation %}{{ m.content }}</s>{% endgeneration %}{% endfor %}"
    turns = chat("a", "WRONG", "b", "RIGHT")
    turns[1]["train"] = False
    assert answers(source, turns) == ["RIGHT</s>"]


def test_training_has_one_date_and_a_prompt_has_today():
    made = template("{{ strftime_now('%Y') }}" + CHATML)
    assert made.render_with_spans(chat("a", "b"))[0].startswith("2024")
    assert int(made.render(chat("a"))[:4]) >= datetime.date.today().year - 1 > 2024


@pytest.mark.parametrize("where", ["settings", "folder"])
def test_the_template_for_tools_is_taken_for_chats_with_tools(tmp_path, where):
    folder = save_tokenizer(tmp_path / "t", None)
    named = {"default": "plain\n  \n", "tool_use": "\n{% macro f() %}{{ tools[0] }}{% endmacro %}{{ f() }}\n"}
    if where == "settings":
        listed = [{"name": name, "template": x} for name, x in named.items()]
        (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": listed}))
    else:
        (folder / "additional_chat_templates").mkdir()
        (folder / "additional_chat_templates" / "tool_use.jinja").write_text(named["tool_use"])
        (folder / "chat_template.jinja").write_text(named["default"])
    get_tokenizer(folder).save(tmp_path / "again")
    made = get_tokenizer(tmp_path / "again").template
    assert (made.render(chat("a")), made.render(chat("a"), tools=["tide"])) == ("plain\n  ", "\ntide")


@pytest.mark.parametrize(
    "source",
    [
        "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
        "{% set x = 'a' * 9999 %}{% for a in x %}{% for b in x %}{% for c in x %}{% endfor %}{% endfor %}{% endfor %}",
        "{{ 9 ** (9 ** 9) }}",
        "{{ 'a' * 10 ** 12 }}",
        pytest.param(
            "{% macro f(n) %}{{ f(n - 1) ~ f(n - 1) if n }}{% endmacro %}{{ f(60) }}", marks=pytest.mark.long
        ),
    ],
)
def test_a_template_that_does_not_end_is_given_up(source):
    with pytest.raises(ValueError, match="template of the model was given up") as raised:
        template(source).render(chat("a"))
    assert not isinstance(raised.value, ChatRejected)


@pytest.mark.parametrize(
    "body",
    [
        *(
            f"{{% set n.s = {value} %}}"
            for value in (
                "n.s ~ n.s", "n.s + n.s", "[n.s, n.s] | join", "'%s%s' % (n.s, n.s)", "'{0}{0}'.format(n.s)",
                "n.s.replace('a', n.s)", "n.s | replace('a', n.s)", "n.s.join(n.s)", "n.s | select | join(n.s)",
                "[n.s, n.s]", "{1: n.s, 2: n.s}", "dict(a=n.s, b=n.s)", "'a' | center(200000000)",
                "'a'.ljust(200000000)", "'%200000000s' % 1", "'{:{}}'.format(1, 200000000)",
                "'a' | indent(200000000)", "[1] | tojson(indent=200000000)",
            )
        ),
        "{% set s %}{{ n.s }}{{ n.s }}{% endset %}{% set n.s = s %}",
        "{% for j in range(999) %}{{ n.s }}{% endfor %}",
    ],
)  # fmt: skip
def test_the_memory_of_a_template_is_bounded(body):
    source = "{% set n = namespace(s='a' * 15000) %}{% for i in range(14) %}" + body + "{% endfor %}"
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="template of the model was given up"):
            template(source).render(chat("a"))
        assert tracemalloc.get_traced_memory()[1] < 10**8
    finally:
        tracemalloc.stop()


def test_a_long_chat_may_be_copied_in_every_turn():
    source = (
        "{% set n = namespace(s='') %}{% for m in messages %}{% set n.s = n.s + '<' + m.content.replace('a', 'b') + '>' %}"
        "{% endfor %}{{ n.s }}"
    )
    assert template(source).render(chat(*["a" * 10_000] * 200)) == f"<{'b' * 10_000}>" * 200


def test_what_a_template_says_is_text():
    with pytest.raises(ChatRejected, match=r"^\\x1b\[2Jno$"):
        template("{{ raise_exception('\x1b[2Jno') }}").render(chat("a"))


def without_words(text):
    """As Llama 2's, which adds a blank before the text and does not cut it into words."""
    tokenizer = Tokenizer(BPE())
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.train_from_iterator(text.splitlines(True), BpeTrainer(vocab_size=400, show_progress=False))
    return tokenizer


@pytest.mark.parametrize("make", [lambda text: train([text], 400)._tokenizer, without_words])
def test_windows_give_the_tokens_of_the_whole_text(make, monkeypatch):
    text = json.__doc__ + "1" * 1501 + " 日本語" * 300 + " " * 900 + json.__doc__
    monkeypatch.setattr(_windowed_encoding, "WINDOW", 700)
    monkeypatch.setattr(_windowed_encoding, "_OVERLAP", 128)
    tokenizer = make(text)
    pieces, whole = list(_windowed_encoding.encode_in_windows(tokenizer, text)), tokenizer.encode(text)
    ids, *offsets = np.concatenate(pieces, axis=1).tolist()
    assert len(pieces) > 5 and ids == whole.ids and [*zip(*offsets, strict=True)] == whole.offsets
