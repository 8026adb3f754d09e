"""Mistral and Qwen against transformers' own classes with random weights: logits, gradients, text, and a run's export.

Needs transformers and torch (make ecosystem); skipped without them.
"""

import json

import jax
import numpy as np
import pytest
import safetensors.numpy

from scape_gasloc import models
from scape_gasloc.data.tokenizer import ByteTokenizer
from scape_gasloc.evaluate import trained
from tests.helpers import assert_close
from tests.scape_gasloc.models.random_models import random_tokens
from tests.scape_gasloc.runs_for_tests import pretrain, write_corpus

torch = pytest.importorskip("torch", reason="torch is not installed: make ecosystem")
transformers = pytest.importorskip("transformers", reason="transformers is not installed: make ecosystem")

from scape_gasloc.commands import export_hf  # noqa: E402
from tests.scape_gasloc.models.test_transformers import APPLY, LLAMA, logits_of, theirs  # noqa: E402

pytestmark = pytest.mark.long

# As in Qwen's own models, the vocabulary has more entries than the tokenizer.
SHAPE = LLAMA | {"vocab_size": 264, "bos_token_id": None, "eos_token_id": None, "rope_theta": 1e6}
CASES = {
    "qwen2": ("qwen2", {"tie_word_embeddings": True, "sliding_window": 7, "max_window_layers": 1}),
    "qwen2_window": ("qwen2", {"use_sliding_window": True, "sliding_window": 7, "max_window_layers": 0}),
    "qwen3": ("qwen3", {"head_dim": 16, "rms_norm_eps": 1e-3}),
    "qwen3_tied": ("qwen3", {"head_dim": 6, "tie_word_embeddings": True}),
    "mistral": ("mistral", {"sliding_window": 7, "head_dim": 12}),
    "mistral_no_window": ("mistral", {"sliding_window": None}),
}


def saved(name, folder):
    kind, settings = CASES[name]
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SHAPE | settings)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    with torch.no_grad():
        for key, parameter in model.named_parameters():  # biases and norms too, which start at 0 and 1
            parameter.normal_(float("norm" in key), 0.3)
    model.save_pretrained(folder)
    return model


@pytest.mark.parametrize("name", CASES)
def test_logits_gradients_text_and_export_match_transformers(name, tmp_path):
    model = saved(name, tmp_path / "in")
    config, params = models.import_hf(tmp_path / "in", dtype="float32")
    tokens = random_tokens(config, 2, 48)
    want = logits_of(model, tokens)
    assert np.std(want) > 0.1
    np.testing.assert_allclose(APPLY(config, params, tokens), want, rtol=0, atol=1e-4)

    models.export_hf(config, params, tmp_path / "out")
    again = theirs(tmp_path / "out", dtype=torch.float32)
    assert type(again) is type(model)
    np.testing.assert_array_equal(logits_of(again, tokens), want)

    # An export gives our gradients the names and layouts of theirs.
    models.export_hf(config, jax.jit(jax.grad(models.loss_fn(config)))(params, {"tokens": tokens}), tmp_path)
    ids = torch.tensor(np.asarray(tokens), dtype=torch.long)
    model(ids, labels=ids).loss.backward()
    gradients = {key: parameter.grad.numpy() for key, parameter in model.named_parameters()}
    assert_close(safetensors.numpy.load_file(tmp_path / "model.safetensors"), gradients, "model")

    prompts = [[3, 1, 4], [1, 5, 9, 2, 6, 5, 3, 5, 8, 9, 7]]
    texts = np.stack(list(models.generate(config, params, prompts, 40)), axis=1).tolist()
    for prompt, text in zip(prompts, texts, strict=True):
        whole = model.generate(torch.tensor([prompt]), max_new_tokens=40, do_sample=False)
        assert text == whole[0, len(prompt) :].tolist()
    assert len({*texts[0], *texts[1]}) > 4, "a model that repeats one token would hide a wrong position"


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("qwen2", "--optimizer.name muon"),
        ("qwen3", "--optimizer.name onebit --optimizer.density 1 --optimizer.whiten True"),
        ("mistral", "--optimizer.name adamw --mesh.tensor 2"),
        ("mistral_no_window", "--optimizer.name adamw"),
    ],
)
def test_family_trains_resumes_and_exports(name, options, tmp_path):
    model = saved(name, tmp_path / "in")
    ByteTokenizer().save(tmp_path / "in")
    write_corpus(tmp_path, vocab_size=257, tokenizer="byte")
    first = "--config tiny --checkpoint.parameters_from in --data.source . --run.folder run --mesh.data 2 --run.steps 2"
    for arguments in (f"{first} {options}", "--resume run --run.steps 4"):
        done = pretrain(*arguments.split(), cwd=tmp_path, timeout=400)
        assert done.returncode == 0, done.stdout + done.stderr
    export_hf.main(export_hf.Settings(run=tmp_path / "run", out=tmp_path / "out"))
    before, after = (json.loads((tmp_path / part / "config.json").read_text()) for part in ("in", "out"))
    for key in ("model_type", "architectures", "sliding_window", "tie_word_embeddings"):
        assert after[key] == before[key]
    ours, again = trained.load(tmp_path / "run"), theirs(tmp_path / "out", dtype=torch.float32)
    assert "step 4" in ours.description
    tokens = random_tokens(ours.config, 2, 48)
    np.testing.assert_allclose(
        APPLY(ours.config, ours.params, tokens), logits_of(again, tokens), rtol=0, atol=1e-4
    )
    for (key, old), new in zip(model.named_parameters(), again.parameters(), strict=True):
        assert 0 < (new - old).abs().max() < 0.1, key
    text = "def é():\n\treturn 12"
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "out")(text)["input_ids"] == list(
        text.encode()
    )
