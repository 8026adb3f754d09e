"""What `evaluate` shows and saves of the scores of each kind of task. The tests with tasks need lm-eval, but no torch."""

import json
import re

import jax
import pytest

from scape_gasloc import models
from scape_gasloc.commands import evaluate
from scape_gasloc.data.tokenizer import ByteTokenizer
from tests.helpers import long, make_mesh
from tests.scape_gasloc.models.random_models import random_params

CONFIG = models.LlamaConfig(
    vocab_size=257, max_length=32, n_layers=1, width=16, n_heads=2, n_kv_heads=2, ff_width=16, dtype="float32"
)


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluate, "make_mesh", lambda devices: make_mesh(1))
    monkeypatch.setenv("COLUMNS", "400")
    models.export_hf(CONFIG, random_params(CONFIG), tmp_path / "model", end_of_text=256)
    ByteTokenizer().save(tmp_path / "model")
    return tmp_path / "model"


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    """A folder with a task of each kind, and with a tag and groups of them."""
    pytest.importorskip("lm_eval", reason="lm-eval is not installed: make ecosystem")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    (tmp_path / "rows.jsonl").write_text('{"ask": "1 + 1 =", "say": "2"}\n{"ask": "1 + 2 =", "say": "3"}\n')
    files = {"data_files": {"test": str(tmp_path / "rows.jsonl")}, "cache_dir": str(tmp_path / "cache")}

    def task(name, kind, *metrics, **more):
        data = {"dataset_path": "json", "dataset_kwargs": files, "test_split": "test"}
        scoring = {"output_type": kind, "metric_list": [{"metric": metric} for metric in metrics]}
        return {"task": name, "doc_to_text": "ask", "doc_to_target": "say"} | data | scoring | more

    def always(name, text):
        steps = [
            {"function": "regex", "regex_pattern": "(never)", "fallback": text},
            {"function": "take_first"},
        ]
        return {"name": name, "filter": steps}

    writing = {"generation_kwargs": {"until": ["\n"], "max_gen_toks": 2}}  # and no temperature
    configs = [
        task("word", "loglikelihood", "perplexity", "acc", tag=["sums"]),
        task("choice", "multiple_choice", "acc", "acc_mutual_info", doc_to_choice=["2", "3"], tag=["sums"]),
        task("text", "loglikelihood_rolling", "byte_perplexity"),
        task(
            "line",
            "generate_until",
            "exact_match",
            filter_list=[always("two", "2"), always("ten", "10")],
            **writing,
        ),
        task("other", "multiple_choice", "acc", doc_to_choice=["2", "3"]),
        {"group": "scored", "task": ["other"], "aggregate_metric_list": [{"metric": "acc"}]},
        {"group": "heading", "task": ["text", "scored"]},
    ]
    (tmp_path / "tasks").mkdir()
    for number, config in enumerate(configs):
        (tmp_path / "tasks" / f"{number}.yaml").write_text(json.dumps(config))
    return tmp_path / "tasks"


def rows(text):
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in text.splitlines() if "│" in line]


@long
def test_each_kind_of_task_shows_its_score(model, tasks, tmp_path, capsys):
    out = tmp_path / "scores.json"
    evaluate.main(
        evaluate.Settings(models=(model,), tasks=("line", "heading", "sums"), include=tasks, out=out)
    )
    scores = json.loads(out.read_text())["models"][str(model)]["scores"]
    shares = [0.5, *(scores[name]["acc"] for name in ("scored", "choice", "word"))]
    assert rows(capsys.readouterr().out) == [
        ["line", "exact_match,two", "0.5000"],
        ["", "exact_match,ten", "0.0000"],
        ["text", "byte_perplexity", f"{scores['text']['byte_perplexity']:.4f}"],
        ["scored", "acc", "0.5000"],
        ["choice", "acc", "0.5000"],
        ["word", "acc", f"{shares[-1]:.4f}"],
        ["mean of 4", "", f"{sum(shares) / 4:.4f}"],
    ]


@long
def test_repeats_of_a_question_are_drawn_anew(model, tasks):
    from lm_eval.api.instance import Instance

    from scape_gasloc.evaluate.lm_harness import Harness

    harness = Harness(evaluate.trained.load(model), make_mesh(1), batch_tokens=1)
    for options, count in [({"do_sample": True}, 4), ({}, 1)]:
        request = Instance("generate_until", {}, ("a", {"max_gen_toks": 12} | options), 0)
        assert len(set(harness.generate_until([request] * 4))) == count


@long
def test_a_batch_of_prompts_has_room_for_what_is_generated(model, tasks):
    """Five prompts fit into one batch, which two devices cannot share, but not together with their answers."""
    from lm_eval.api.instance import Instance

    from scape_gasloc.evaluate.lm_harness import Harness

    requests = [Instance("generate_until", {}, (text, {"max_gen_toks": 12}), 0) for text in "abcde"]
    texts = []
    for devices in (1, 2):
        mesh = make_mesh(devices)
        loaded = evaluate.trained.load(model, sharding=jax.NamedSharding(mesh, jax.P()))
        texts.append(Harness(loaded, mesh, batch_tokens=128).generate_until(requests))
    assert texts[0] == texts[1]


def test_the_table_takes_any_scores(capsys):
    scores = {
        "none": {"sample_len": 4},
        "bleu": {"sample_len": 4, "bleu,words": 7.0},
        "per cent": {"sample_len": 4, "f1": 55.0},
        "one": {"acc": 0.25, "acc_norm": 0.5},
        "two": {"sample_len": 4, "em,strict": 1.0},
    }
    results = {"a": {"scores": scores | {"late": {"acc": 0.0}}}, "b": {"scores": scores}}
    evaluate.console_on().print(evaluate.table(results))
    assert rows(capsys.readouterr().out) == [
        ["none", "", "-", "-"],
        ["bleu", "bleu,words", "7.0000", "7.0000"],
        ["per cent", "f1", "55.0000", "55.0000"],
        ["one", "acc_norm", "0.5000", "0.5000"],
        ["two", "em,strict", "1.0000", "1.0000"],
        ["late", "acc", "0.0000", "-"],
        ["mean of 2", "", "0.7500", "0.7500"],
    ]


@pytest.mark.parametrize("failing", ["model", "out", "table"])
def test_no_later_error_costs_a_score(failing, model, tmp_path, monkeypatch, capsys):
    (tmp_path / "held.tokens").touch()
    monkeypatch.setattr(evaluate, "score_tokens", lambda *unused: {"bits_per_byte": 1.25})
    if failing == "table":
        monkeypatch.setattr(evaluate, "table", lambda results: int("no table"))
    out = tmp_path / ("held.tokens/scores.json" if failing == "out" else "scores.json")
    folders = (model, tmp_path / "missing") if failing == "model" else (model,)
    with pytest.raises((ValueError, OSError)):
        evaluate.main(evaluate.Settings(models=folders, tokens=tmp_path / "held.tokens", out=out))
    assert failing == "table" or re.search(r"bits_per_byte\W+1\.2500", capsys.readouterr().out)
    assert failing == "out" or '"bits_per_byte": 1.25' in out.read_text()
