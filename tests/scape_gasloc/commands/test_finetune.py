"""From a model and a text to an export, by `--config finetune`. tests/test_real_models.py does so with real models."""

import dataclasses
import io
import json
import re
import shutil
from pathlib import Path

import jax
import pytest

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _finetuning, evaluate, export_hf, generate, plan, pretrain
from scape_gasloc.config import dotted
from scape_gasloc.config._resolver import resolve
from scape_gasloc.data import _hub
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.evaluate import trained
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.report import metrics
from scape_gasloc.train import _autoconfig, _memory
from scape_gasloc.train._hardware import device_of
from scape_gasloc.train._nodes import node_layout
from tests.helpers import long
from tests.scape_gasloc.chat_models import (
    BOS,
    END,
    END_OF_TEXT,
    SAMPLING,
    save_chats,
    save_model,
    save_tokenizer,
)
from tests.scape_gasloc.runs_for_tests import free_port, pair, together

START = (
    "--config finetune --checkpoint.parameters_from model --data.cache cache --log.tensorboard False".split()
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "model", adds_first=True)
    save_chats(tmp_path / "chats.jsonl")
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "a.txt").write_text("".join(f"The tide came in at {i}.\n" for i in range(2000)))


def read(path):
    return json.loads(Path(path).read_text())


def train(*flags):
    assert pretrain.main([*START, "--run.folder", "run", *flags]) == 0
    return read("run/summary.json")


def with_data(*flags):
    return _finetuning.set_up_data(
        resolve(pretrain._request(pretrain._read_arguments([*START, *flags]))[0]), 1
    )


def picked(*flags, source="notes"):
    return _finetuning.fit_to_devices(with_data("--data.source", source, *flags)).config


@long
def test_restating_the_picked_optimizer_says_that_it_drops_the_bits(capsys):
    assert picked("--mesh.data", "2").optimizer.bits == 2 and "WARNING" not in capsys.readouterr().out
    assert picked("--mesh.data", "2", "--optimizer.name", "adamw").optimizer.bits == 0
    assert "To undo that, add --optimizer.bits 2." in capsys.readouterr().out


@pytest.mark.parametrize(
    ("outer", "flags"),
    [
        ("none", "--mesh.data 2 --mesh.worker 1 --mesh.replicas 4"),
        ("diloco", "--mesh.data 4 --mesh.worker 2"),
    ],
)
def test_the_picked_flags_name_the_whole_layout_by_node(outer, flags):
    layout = node_layout(2, 4, outer != "none") | {"data.global_batch": 8}
    now = with_data("--data.source", "notes", "--outer.name", outer).derive(layout, "nodes")
    assert any(flags in line for line in _finetuning.fit_to_devices(now).explain())


def test_chats_make_a_better_model_that_is_exported_as_it_came(capsys, monkeypatch):
    summary = train("--data.source", "chats.jsonl", "--schedule.learning_rate", "0.01", "--run.steps", "8")
    said = capsys.readouterr().out
    assert "Picked for this model, text and machine: --" in said
    assert "model      model, " in said and "(better)" in said and "WARNING" not in said
    first = metrics.read("run")[0]
    assert first["step"] == 0 and first["validation_loss"] == summary["validation_loss_before"]
    assert summary["validation_loss"] < summary["validation_loss_before"] - 0.2
    scores = evaluate.main(
        evaluate.Settings(models=(Path("run"),), tokens=next(Path("cache").rglob("val*.tokens")))
    )
    (scored,) = scores["run"]["scores"].values()
    assert "LEARNED | IT IS" in said and scored["loss"] == pytest.approx(summary["validation_loss"], abs=0.05)
    assert "perplexity" in capsys.readouterr().out
    assert scored["tokens"] < 0.3 * len(next(Path("cache").rglob("val*.tokens")).read_bytes()) / 2

    original = {name: read(f"model/{name}") for name in ("generation_config.json", "tokenizer.json")}
    template = Path("model/chat_template.jinja").read_text()
    shutil.rmtree("model"), shutil.rmtree("cache")
    export_hf.main(export_hf.Settings(run=Path("run"), out=Path("out")))
    assert {name: read(f"out/{name}") for name in original} == original
    assert SAMPLING.items() <= original["generation_config.json"].items()
    assert Path("out/chat_template.jinja").read_text() == template
    assert [read("out/config.json")[f"{x}_token_id"] for x in ("bos", "eos", "pad")] == [
        BOS,
        END,
        END_OF_TEXT,
    ]
    assert read("out/tokenizer_config.json")["bos_token"] == "<s>"

    given, encode = [], get_tokenizer("out").encode

    def scripted(config, params, prompts, *_, **__):
        given.append(list(prompts[0]))
        yield from ([id] for id in (*encode("Yes").tolist(), END_OF_TEXT, 0))

    monkeypatch.setattr(models, "generate", scripted)
    for model in ("run", "out"):
        ask = generate.Settings(folder=Path(model), prompt="Hi", chat=True)
        assert generate.main(ask, io.StringIO()) == "Yes"
        assert given[-1] == encode("<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n").tolist()
        plain = dataclasses.replace(ask, prompt="<|im_end|>", chat=False)
        assert generate.main(plain, io.StringIO()) == "<|im_end|>Yes" and given[-1] == [BOS, END]


@long
def test_a_model_that_got_worse_is_reported_and_a_resumed_run_knows_where_it_began(capsys):
    summary = train("--data.source", "notes", "--schedule.learning_rate", "30", "--run.steps", "3")
    said = capsys.readouterr().out
    assert (
        "(WORSE)" in said
        and "WARNING: the model got worse" in said
        and "--schedule.learning_rate 7.5" in said
    )
    shutil.rmtree("model")
    assert pretrain.main(["--resume", "run", "--run.steps", "4", "--data.source", "notes"]) == 0
    assert read("run/summary.json")["validation_loss_before"] == summary["validation_loss_before"]
    assert [record["step"] for record in metrics.read("run")].count(0) == 1


@pytest.mark.parametrize("flags", [["--data.source=notes"], ["--config-file", "again.yaml"]])
def test_a_resumed_run_finds_the_tokens_of_its_text_however_it_is_named(flags, monkeypatch):
    config = settings.update(settings.Config(), {"checkpoint.parameters_from": "model"})
    shutil.copytree("model", "run/tokenizer")
    config.save("run/config.json")
    Path("again.yaml").write_text("data: {source: notes}")

    def stop(config, *unused):
        raise KeyError(config.data.source)

    monkeypatch.setattr(pretrain, "prepare_for", stop)
    monkeypatch.setattr(pretrain, "keep_heap_for", lambda config: None)
    with pytest.raises(KeyError, match="cache/prepared/notes-"):
        pretrain.main(["--resume", "run", "--data.cache", "cache", *flags])


@long
def test_a_run_on_text_of_an_earlier_revision_resumes_after_its_cache_is_deleted(monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr("scape_gasloc.prepare._auto_tokenize._REVISION", 2)
        train("--data.source", "notes", "--run.steps", "2")
    shutil.rmtree("cache")
    assert pretrain.main(["--resume", "run", "--run.steps", "4"]) == 2
    assert "Add the --data.source with which the run was started" in capsys.readouterr().err
    assert pretrain.main(["--resume", "run", "--run.steps", "4", "--data.source", "notes"]) == 0
    assert read("run/summary.json")["steps"] == 4


def test_the_heap_is_prepared_before_a_model_is_fetched(monkeypatch):
    def stop():
        raise KeyError("prepared")

    monkeypatch.setattr(pretrain, "prepare_heap", stop)
    monkeypatch.setattr(_finetuning, "with_model", lambda *unused: pytest.fail("fetched first"))
    with pytest.raises(KeyError, match="prepared"):
        pretrain.main([*START, "--data.source", "notes"])


@long
def test_picks_follow_text_machine_and_flags(monkeypatch):
    config = picked()
    assert (config.optimizer.name, config.data.length, config.model.dtype) == ("adamw", 64, "float32")
    assert config.run.steps * config.tokens_per_step == pytest.approx(2 * 48_000, rel=0.05)
    three = picked("--mesh.data", "3", "--data.length", "32")
    assert (three.optimizer.name, three.data.length, three.data.global_batch % 3) == ("adamw", 32, 0)
    assert (three.optimizer.bits, three.schedule.learning_rate) == (2, config.schedule.learning_rate)
    assert picked("--mesh.data", "2", "--optimizer.name", "scape").optimizer.density == 0.1
    rounds = picked("--outer.name", "gasloc", "--mesh.worker", "4")
    assert rounds.optimizer.name == "adamw" and rounds.run.steps % rounds.outer.local_steps == 0
    assert picked("--run.steps", "7", "--outer.name", "gasloc", "--outer.local_steps", "5").run.steps == 7

    monkeypatch.setattr(_autoconfig, "_CPU_SECS", 0)
    monkeypatch.setattr(_memory, "available_bytes", lambda: _memory.estimate_memory(config).total_bytes)
    small = picked()
    assert (
        small.run.steps == 10
        and small.data.accumulate > 1
        and small.tokens_per_step == config.tokens_per_step
    )


@pytest.mark.parametrize(("device", "source"), [("t4-1gb", "notes"), ("rtx4090", "chats.jsonl")])
def test_plan_has_the_picks_and_the_memory_of_train_on_that_card(device, source, monkeypatch):
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", "0.06")
    planned = plan.parse([*START, "--data.source", source, "--workers", "2", "--device", device])[1]
    gpu = device_of(device)
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(_memory, "device_bytes", lambda: 0.06 * gpu.memory_bytes)
    monkeypatch.setattr(_autoconfig, "capability", lambda: gpu.capability)
    config = picked("--mesh.data", "2", source=source)
    assert settings.update(planned, {"optimizer.implementation": "auto"}) == config
    is_small = device != "rtx4090"
    assert config.model.dtype == ("float32" if is_small else "bfloat16")
    assert config.optimizer.bits == 2 and config.data.mask_documents != is_small


def test_plan_needs_neither_weights_nor_text(capsys):
    Path("shape").mkdir()
    shutil.copy("model/config.json", "shape")
    assert plan.main("--config finetune --checkpoint.parameters_from shape --device 8gb".split()) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert f"shape, {models.num_params(models.read_hf_config('model')) / 1e6:.1f} M parameters" in said
    assert "this assumes 20 M tokens of plain text" in said and "It fits on 8gb" in said
    assert (
        pretrain.main("--config finetune --checkpoint.parameters_from shape --data.source notes".split()) == 2
    )
    assert "no .safetensors files in shape" in capsys.readouterr().err


def test_finetune_is_planned_for_any_number_of_workers():
    config = plan.parse([*START, "--workers", "37"])[1]
    assert config.data.global_batch % 37 == 0 and config.tokens_per_step < 10**6


def test_where_nothing_has_room_to_spare_the_pick_needs_least():
    """The sum of two micro-batches takes more than their activations save."""
    short = [*START, "--data.global_batch", "2", "--data.length", "8", "--device", "1gb"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XLA_CLIENT_MEM_FRACTION", "0.001")
        assert plan.parse(short)[1].data.accumulate == 1


def test_few_chats_keep_their_questions_and_the_last_step_learns():
    few = "--mesh.data", "8", "--run.steps", "4"
    save_chats(Path("few.jsonl"), 14)
    config = picked(*few, source="few.jsonl")
    assert config.data.length == 64 and config.schedule.end_learning_rate == config.schedule.learning_rate / 4
    with pytest.raises(ValueError, match=r"fills only \d+ sequences of 64 tokens.*fewer workers"):
        picked(*few, "--data.global_batch", "64", source="few.jsonl")


def test_a_folder_of_other_token_files_is_named(capsys):
    Path("corpus").mkdir()
    Path("corpus/web.bin").write_bytes(bytes(200))
    for source in ("corpus", "corpus/web"):
        assert pretrain.main(["--config", "tiny", "--data.source", source]) == 2
        assert re.search(rf"has web\.bin(?s:.*)prepare --source {source} --out", capsys.readouterr().err)


@long
def test_bits_are_picked_unless_flags_or_memory_ask_for_another_method(monkeypatch):
    def method(flags=""):
        return picked("--mesh.data", "2", *flags.split()).optimizer._title

    assert method("--optimizer.bits 1") == "adamw in 1 bit"
    assert method("--optimizer.name adamw") == method("--optimizer.bits 0") == "adamw"
    assert method("--optimizer.density 0.25").endswith("onebit")
    monkeypatch.setattr(_autoconfig, "fits_with_checkpoint", lambda config, gpu: not config.optimizer.bits)
    assert method().endswith("onebit")


@long
def test_onebit_is_whitened_where_that_costs_little(monkeypatch):
    def whitens(flags=""):
        return picked("--mesh.data", "2", "--optimizer.name", "onebit", *flags.split()).optimizer.whiten

    assert whitens() and not whitens("--optimizer.whiten False") and not whitens("--optimizer.name adamw")
    assert not whitens("--run.steps 100000000")
    with monkeypatch.context() as small:
        small.setattr(_autoconfig, "fits_with_checkpoint", lambda config, gpu: not config.optimizer.whiten)
        assert not whitens()
    monkeypatch.setattr(_autoconfig, "_on_cpu", lambda gpu: False)
    on_gpus = "--model.dtype float32 --data.length 64 --data.global_batch"
    assert whitens(f"{on_gpus} 512") and not whitens(f"{on_gpus} 2")


@long
def test_the_outer_step_suits_the_number_of_rounds():
    def step(flags):
        outer = picked("--mesh.worker", "2", "--outer.name", *flags.split()).outer
        return outer.learning_rate, outer.momentum

    assert step("gasloc --run.steps 100") == (1.0, 0.3)
    assert step("diloco --run.steps 9000") == (0.7, 0.9)
    assert step("gasloc --run.steps 9000 --outer.local_steps 1") == (1.0, 0.3)
    assert step("gasloc --run.steps 100 --outer.momentum 0.7") == (0.8, 0.7)
    assert step("local_sgd") == (0.7, None)


def test_members_of_a_swarm_agree_whatever_their_text():
    flags = "--outer.name", "gasloc", "--swarm.listen", "127.0.0.1:7447"  # which is not opened
    one, other = (dotted(picked(*flags, source=source)) for source in ("notes", "chats.jsonl"))
    assert not [
        key for key in one if key.startswith(("schedule", "outer", "run", "model")) and one[key] != other[key]
    ]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (" ".join(START), "finetune needs a model to start from, and a text"),
        ("--config finetune", "finetune needs a model to start from"),
        ("--config demo --checkpoint.parameters_from notes/model", "there is no run in notes/model"),
        (
            f"{' '.join(START)} --data.source nots",
            "there is no file or folder nots. Did you mean notes?",
        ),
        (
            f"{' '.join(START)} --data.source bytes",
            "they are of different kinds. Prepare the data with the model's",
        ),
        (
            f"{' '.join(START)} --data.source table.csv",
            "prepare --source table.csv --tokenizer model --first-token",
        ),
    ],
)
def test_what_cannot_start_leaves_no_run(flags, message, capsys):
    prepare(Settings(source="notes", out=Path("bytes"), separator="\n", workers=1))
    Path("table.csv").write_text("title,body\na,b\nc,d\n")
    assert pretrain.main(flags.split()) == 2
    assert message in capsys.readouterr().err and not Path("runs").exists()


def test_names_of_the_hub_are_no_paths():
    assert all(map(_hub.is_hub_name, ("owner/model-1.5", "gpt2")))
    assert not any(map(_hub.is_hub_name, ("notes/model", "runs/demo-9", "./a/b", "a/b/c", "model")))
    assert trained.load("model").config.dtype == "float32" != models.read_hf_config("model").dtype


@long
@pytest.mark.parametrize(
    "flags",
    [
        "--mesh.data 2",
        "--mesh.data 2 --optimizer.name scape --optimizer.whiten True --data.accumulate 2",
        "--mesh.data 2 --mesh.fsdp 2 --optimizer.name adamw",
        "--mesh.worker 2 --outer.name gasloc",
    ],
)
def test_every_method_learns_chats(flags):
    summary = train("--data.source", "chats.jsonl", "--schedule.learning_rate", "0.005", *flags.split())
    assert summary["validation_loss"] < summary["validation_loss_before"] - 0.2


@long
def test_a_base_model_learns_the_template_of_its_data_and_a_second_run_keeps_it():
    shutil.rmtree("model")
    save_model(Path("model"), None, end="<|endoftext|>")
    Path("model/generation_config.json").write_text(json.dumps({"eos_token_id": END_OF_TEXT}))
    tokenizer = str(save_tokenizer(Path("of-chats")))
    prepare(
        Settings(
            source="chats.jsonl", tokenizer=tokenizer, out=Path("chats"), validation_fraction=0.2, workers=1
        )
    )
    train("--data.source", "chats", "--run.steps", "2")
    again = "--checkpoint.parameters_from run --run.folder second --data.source notes --run.steps 2".split()
    assert pretrain.main([*START, *again]) == 0
    assert runs.load_config("second").model == runs.load_config("run").model
    export_hf.main(export_hf.Settings(run=Path("second"), out=Path("out")))
    assert read("out/generation_config.json")["eos_token_id"] == [END_OF_TEXT, END]
    assert get_tokenizer("out").template is not None


def start_all(*commands):
    found = together(*commands, cwd=".", secs=280)
    assert [code for code, _, _ in found] == [0, 0], found


@long
def test_two_processes_prepare_once_and_get_a_worker_each():
    flags = [*START, "--data.source", "notes", "--run.folder", "run"]
    start_all(*pair("scripts.pretrain", flags, flags))
    summary = read("run/summary.json")
    assert summary["workers"] == 2 and summary["validation_loss"] < summary["validation_loss_before"]


@long
def test_a_swarm_continues_a_model_on_different_texts():
    # Whoever is first listens there.
    common = "--outer.name", "gasloc", "--swarm.round_secs", 3, "--swarm.join", f"127.0.0.1:{free_port()}"
    start_all(
        ("scripts.pretrain", *START, *common, "--data.source", "notes", "--run.folder", "a"),
        ("scripts.pretrain", *START, *common, "--data.source", "chats.jsonl", "--run.folder", "b"),
    )
    for name in "ab":
        summary = read(f"{name}/summary.json")
        assert summary["validation_loss"] < summary["validation_loss_before"] and summary["bytes_sent_total"]
