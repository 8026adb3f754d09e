"""A run's model leaves in Hugging Face format, writes text, and comes back as the start of another run."""

import dataclasses
import io
import json
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy
import tokenizers
from tokenizers.processors import TemplateProcessing

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.checkpoint._leaves import by_path
from scape_gasloc.commands import export_hf, generate, import_hf, pretrain
from scape_gasloc.config._model_section import ModelConfig, section_for
from scape_gasloc.data.token_file import open_tokens, write_tokens
from scape_gasloc.data.tokenizer import ByteTokenizer, get_tokenizer
from scape_gasloc.evaluate import trained
from scape_gasloc.train import build, start
from scape_jax._core.exchange import communicating_states
from tests.helpers import assert_bit_equal, assert_close, long
from tests.scape_gasloc.runs_for_tests import advance, save_run, tiny, train_in

SCALED = dataclasses.replace(
    models.preset("llama134m"),
    head_dim=16,
    norm_eps=1e-6,
    tied_head=True,
    rope_scaling=models.RopeScaling(factor=32.0, original_length=4096),
)


@pytest.fixture(scope="module")
def run(byte_corpus, tmp_path_factory):
    """A run of two workers in rounds whose parameters differ, and the parameters."""
    changes = {"outer.name": "gasloc", "mesh.worker": 2, "mesh.data": 1, "optimizer.name": "adamw"}
    config = settings.update(tiny(byte_corpus, model__vocab_size=257), changes | {"outer.local_steps": 5})
    folder = tmp_path_factory.mktemp("runs") / "run"
    setup = build(config)
    state = start(setup)
    factors = jnp.array([1.0, 3.0])
    state.params = jax.tree.map(lambda x: x * factors.reshape(2, *[1] * (x.ndim - 1)), state.params)
    save_run(setup, state, folder)
    return folder, jax.tree.map(np.asarray, state.params)


@pytest.fixture(scope="module")
def exported(run, tmp_path_factory):
    out = tmp_path_factory.mktemp("exported")
    export_hf.main(export_hf.Settings(run=run[0], out=out))
    return out


def test_export_takes_the_mean_or_one_worker(run, exported, tmp_path):
    folder, params = run
    config, found = models.import_hf(exported)
    assert config == dataclasses.replace(models.preset("tiny"), vocab_size=257)
    assert_close(found, jax.tree.map(lambda x: x.mean(0), params))
    export_hf.main(export_hf.Settings(run=folder, out=tmp_path, worker=1))
    assert_bit_equal(models.import_hf(tmp_path)[1], jax.tree.map(lambda x: x[1], params))
    assert json.loads((tmp_path / "generation_config.json").read_text())["eos_token_id"] == 256


@long
def test_run_and_export_generate_the_same_text(run, exported, capsys):
    """Longer than the model's 32 positions, and the same text each time."""

    def text(folder, **changes):
        return generate.main(
            generate.Settings(folder=folder, prompt="né ", tokens=50, **changes), io.StringIO()
        )

    first = text(run[0])
    assert first.startswith("né ") and len(first.encode()) > 32
    assert text(exported) == first != text(exported, seed=1)
    assert " tokens, the first after" in capsys.readouterr().err


@long
def test_a_hub_models_prompt_begins_as_with_transformers(exported, tmp_path, monkeypatch):
    """By what its tokenizer adds in front; not a run's model, nor an exported one."""
    hub = shutil.copytree(exported, tmp_path / "hub")
    tokenizer = tokenizers.Tokenizer.from_file(str(hub / "tokenizer.json"))
    end = ("<|endoftext|>", 256)
    tokenizer.post_processor = TemplateProcessing(f"{end[0]} $A", special_tokens=[end])
    tokenizer.save(str(hub / "tokenizer.json"))
    (hub / "tokenizer_config.json").unlink()
    before = shutil.copytree(hub, tmp_path / "before")  # an earlier version's export tells of no such token
    told = json.loads((before / "config.json").read_text())
    (before / "config.json").write_text(json.dumps(told | {"bos_token_id": 255}))
    begun = []
    monkeypatch.setattr(generate, "generate_tokens", lambda model, ids, *rest: begun.append(ids) or iter(()))
    for folder in (hub, exported, before):
        assert generate.main(generate.Settings(folder=folder, prompt="a"), io.StringIO()) == "a"
    assert begun == [[256, 97], [97], [97]]


def test_text_is_printed_once_characters_are_whole():
    out = io.StringIO()
    shown, seen = generate.TokenPrinter(ByteTokenizer(), out), []
    for byte in "aé€".encode() + b"\xff":
        shown.add([byte])
        seen.append(out.getvalue())
    shown.add([], last=True)
    assert seen == ["a", "a", "aé", "aé", "aé", "aé€", "aé€"] and out.getvalue() == "aé€\ufffd"


@long
def test_training_starts_from_a_hugging_face_model(exported, byte_corpus, capsys):
    """With its shape, whatever the configuration's own is; settings on the command line still count."""
    arguments = ["--config=demo", f"--data.source={byte_corpus}", f"--checkpoint.parameters_from={exported}"]
    config, _ = pretrain.parse([*arguments, "--model.remat", "True", "--mesh.data", "1"])
    built, (own, params) = config.model.build(), models.import_hf(exported)
    assert built == dataclasses.replace(own, remat=True, scan_unroll=4) and config.data.length == 32
    state = start(build(settings.update(config, {"optimizer.name": "adamw"})))
    assert_bit_equal(state.params, params)
    assert state.source == str(exported)
    # What --resume reads says the shape itself.
    assert settings.update(settings.Config(), settings.to_dict(config)).model.build() == built
    other, _ = pretrain.parse([*arguments, "--mesh.data", "1", "--model.width", "64"])
    with pytest.raises(ValueError, match=r"params do not fit the llama config: embed/embedding has shape"):
        start(build(other))


def test_tokens_of_another_tokenizer_are_refused(exported, tmp_path):
    write_tokens(tmp_path / "train.tokens", [[1, 2]], 257, "other")
    with pytest.raises(ValueError, match=r"tokenized by 'other', but the model"):
        trained.check_tokens(exported, open_tokens(tmp_path / "train.tokens"))


@pytest.mark.parametrize(
    "model", [*map(models.preset, models.PRESETS), SCALED], ids=[*models.PRESETS, "scaled"]
)
def test_settings_can_say_every_shape(model):
    for near in ("demo", "gpt345m"):
        built = ModelConfig(**section_for(model, near)).build()
        compute = {name: getattr(model, name) for name in ("dtype", "remat", "scan_unroll", "loss_chunk")}
        assert dataclasses.replace(built, **compute) == model


@long
def test_import_says_what_is_there_and_what_is_wrong(exported, tmp_path, capsys):
    import_hf.main(import_hf.Settings(folder=exported))
    told = capsys.readouterr().out
    assert "byte, 257 ids" in told and f"--checkpoint.parameters_from {exported}" in told
    config, params = models.import_hf(exported)
    params["final_norm"]["scale"] = params["final_norm"]["scale"].at[0].set(jnp.nan)
    models.export_hf(config, params, tmp_path)
    with pytest.raises(ValueError, match="NaN or infinity, in final_norm/scale"):
        import_hf.main(import_hf.Settings(folder=tmp_path))


def test_an_export_replaces_only_its_own_earlier_one(run, tmp_path):
    for _ in range(2):
        export_hf.main(export_hf.Settings(run=run[0], out=tmp_path / "out"))
    other = shutil.copytree(run[0], tmp_path / "other")
    with pytest.raises(ValueError, match="holds another model"):
        export_hf.main(export_hf.Settings(run=other, out=tmp_path / "out"))
    for spelling in (other, other / "../other"):
        export_hf.main(export_hf.Settings(run=spelling, out=tmp_path / "second"))
    (other / "metrics.jsonl").write_text('{"step": 1, "loss": 5.0}\n')  # a new run under the old name
    (tmp_path / "pytorch").mkdir()
    (tmp_path / "pytorch/config.json").write_text("{}")
    for out in ("second", "pytorch"):
        with pytest.raises(ValueError, match="holds another model"):
            export_hf.main(export_hf.Settings(run=other, out=tmp_path / out))


def test_folders_that_hold_no_model_are_refused(run, exported, tmp_path):
    for folder, message in [
        (tmp_path / "none", "there is no folder .*none"),
        (tmp_path, r"neither checkpoints/, .* nor \*.safetensors"),
    ]:
        with pytest.raises(ValueError, match=message):
            trained.load(folder)
    with pytest.raises(ValueError, match="is not a run in rounds"):
        trained.load(exported, worker=0)
    with pytest.raises(ValueError, match="--out must not be a run's folder"):
        export_hf.main(export_hf.Settings(run=run[0], out=run[0]))
    with pytest.raises(ValueError, match="in Hugging Face format already"):
        export_hf.main(export_hf.Settings(run=exported, out=tmp_path))


@long
@pytest.mark.parametrize("tied", [True, False])
def test_output_head_is_exported_after_scape_steps(tied, byte_corpus, tmp_path):
    """Case 28: a tied head is one matrix for the optimizer and in the exported file."""
    changes = {"model.tie_embeddings": tied, "optimizer.density_warmup_fraction": 0.0}
    config = settings.update(tiny(byte_corpus, model__vocab_size=257, run__steps=2), changes)
    setup, folder, out = build(config), tmp_path / "run", tmp_path / "out"
    assert train_in(setup, folder)[0].exit_code == 0
    assert get_tokenizer(folder / "tokenizer") == ByteTokenizer()  # kept from the start
    export_hf.main(export_hf.Settings(run=folder, out=out))

    shared = {name for name in safetensors.numpy.load_file(out / "model.safetensors") if "layers" not in name}
    both = {"model.embed_tokens.weight", "model.norm.weight", "lm_head.weight"}
    assert shared == (both - {"lm_head.weight"} if tied else both)
    assert json.loads((out / "config.json").read_text())["tie_word_embeddings"] is tied

    model, tokens = trained.load(folder), np.arange(24).reshape(2, 12)
    names = set(by_path(model.params))
    (state,) = communicating_states(start(setup).opt_state)
    assert set(by_path(state.h)) == names and ("head/kernel" in names) is not tied
    again, params = models.import_hf(out)
    assert_bit_equal(models.apply(again, params, tokens), models.apply(model.config, model.params, tokens))


@long
def test_a_run_with_sharded_parameters_gives_the_exact_ones(byte_corpus, tmp_path):
    changes = {"optimizer.sharded": True, "optimizer.density_warmup_fraction": 0.0, "mesh.data": 2}
    setup = build(settings.update(tiny(byte_corpus, model__vocab_size=257), changes))
    state = start(setup)
    method = state.method
    advance(setup, state, 2)
    save_run(setup, state, tmp_path / "run")
    exact, found = method.model(state.params, state.opt_state), trained.load(tmp_path / "run").params
    assert_bit_equal(found, exact)
    rounded = by_path(state.params)["embed/embedding"]
    assert rounded.dtype == jnp.bfloat16 and not (rounded == by_path(exact)["embed/embedding"]).all()
