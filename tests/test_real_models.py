"""Models from the hub beside transformers: as they come, and after the commands of docs/finetune.md."""

import io
import json
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from scape_gasloc import models
from scape_gasloc.commands import generate
from scape_gasloc.data import _hub
from scape_gasloc.evaluate import trained
from tests.test_project import ROOT, commands_of

pytestmark = pytest.mark.weekly
CHAT_MODEL, GPT2 = "HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2"
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
TEXT = "<|im_start|>user\nDie Größe von 東京 ist<|im_end|>\n<|endoftext|>The year 2024"


@pytest.fixture(scope="module")
def transformers():
    library = pytest.importorskip("transformers")
    try:
        _hub.fetch(CHAT_MODEL, weights=False)
    except ValueError as error:
        pytest.skip(str(error))
    return library


def compare(transformers, name, text):
    """Holds ids and logits to those of transformers, and returns its tokenizer and model."""
    import torch

    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    theirs, ours = (
        transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32),
        trained.load(name),
    )
    ids = tokenizer(text).input_ids
    assert ours._encode(text) == ids
    with torch.no_grad():
        expected = theirs(torch.tensor([ids])).logits.numpy()
    logits = models.apply(ours.config, ours.params, np.array([ids]))
    np.testing.assert_allclose(logits, expected, atol=1e-4 * np.abs(expected).max())
    return tokenizer, theirs


@pytest.mark.parametrize("name", [CHAT_MODEL, GPT2])
def test_logits_and_greedy_text_match_transformers(transformers, name):
    tokenizer, theirs = compare(transformers, name, TEXT)
    chat, prompt = (
        name == CHAT_MODEL,
        QUESTION[0]["content"] if name == CHAT_MODEL else "Die Größe von 東京 ist",
    )
    text = (
        tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, tokenize=False)
        if chat
        else prompt
    )
    given = tokenizer(text, return_tensors="pt")
    ids = theirs.generate(**given, max_new_tokens=16, do_sample=False)[0]
    expected = tokenizer.decode(ids[given.input_ids.shape[1] * chat :], skip_special_tokens=True)
    settings = generate.Settings(folder=Path(name), prompt=prompt, chat=chat, tokens=16, temperature=0)
    assert generate.main(settings, io.StringIO()) == expected
    assert "Paris" in expected or not chat


@pytest.mark.parametrize("name", [CHAT_MODEL, GPT2])
def test_the_guide_ends_with_the_model_that_came_in(transformers, name, tmp_path):
    """With three short steps."""
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    short = "--run.steps 3 --data.length 64 --data.global_batch 2 --eval.final_batches 2 --data.cache data".split()
    said = {}
    for line in commands_of(ROOT / "docs" / "finetune.md"):
        program, command, *flags = shlex.split(line.replace(CHAT_MODEL, name))
        if program == "scape-gasloc" and (name == CHAT_MODEL or command != "generate"):
            arguments = [sys.executable, "-m", "scape_gasloc", command, *flags, *short * (command == "train")]
            done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=900)
            assert done.returncode == 0, f"{line}: {done.stderr[-4000:]}"
            said[command] = done.stdout
    assert f"model      {name}, " in said["train"] and "(better)" in said["train"]
    assert name == GPT2 or "Paris" in said["generate"]

    exported = tmp_path / "runs" / "manual-exported"
    # transformers' class for SmolLM2 would cut blanks before a digit otherwise than its tokenizer.json, and training.
    tokenizer, _ = compare(transformers, str(exported), f"{TEXT}\n\n  42")
    original = transformers.AutoTokenizer.from_pretrained(name)
    for key in ("chat_template", "bos_token_id", "eos_token_id", "pad_token_id"):
        assert getattr(tokenizer, key) == getattr(original, key), key
    settings = (folder / "generation_config.json" for folder in (exported, trained.local_hf_folder(name)))
    assert len({json.dumps(json.loads(file.read_text()), sort_keys=True) for file in settings}) == 1
