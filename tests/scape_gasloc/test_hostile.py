"""Files of others are read, never executed, and lead nowhere else: checkpoints, settings, token files, tokenizers, models.

Each holds a pickle, or names code, that would make the file `executed`; what comes of it is one error that names the file.
"""

import ast
import contextlib
import gc
import json
import pickle
import shutil
import zlib
from pathlib import PurePosixPath

import pytest
import yaml

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import runs
from scape_gasloc.checkpoint._integrity import FILE, find_damage, seal
from scape_gasloc.commands import pretrain as script
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.models import import_hf
from scape_gasloc.train import build, start
from tests import helpers
from tests.scape_gasloc.runs_for_tests import restored, save_run, tiny
from tests.test_layering import ROOT, imported_names, modules

# No archive is unpacked anywhere, so no name in one can lead out of its folder.
MODULES = {
    "pickle", "_pickle", "cPickle", "dill", "cloudpickle", "joblib", "jsonpickle", "marshal", "shelve", "torch",
    "tarfile", "zipfile",
}  # fmt: skip
CALLS = {"eval", "exec", "os.system", "os.popen", "shutil.unpack_archive"}
YAML = {
    "yaml.safe_load",
    "yaml.YAMLError",
    # These find keys and values, and make nothing of them.
    *(f"yaml.{name}" for name in ("compose", "parse", "AliasEvent", "Node", "MappingNode")),
}
_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks"
# What these run is no file's: cells that the user types, and the source of this library's own kernels.
EXCEPTIONS = {
    ("scape_gasloc/launch/_cell_worker.py", "eval"),
    ("scape_gasloc/launch/_cell_worker.py", "exec"),
    ("scape_gasloc/launch/_cell_worker.py", "cloudpickle"),  # values between a notebook and its own workers
    ("pallas_kernels/_compat.py", "exec"),
    # For users' own pickles. We open none with it.
    ("_scape_common/pickles.py", "pickle"),
    *(
        ("scripts/gpu/torch_job.py", f"torch{name}")
        for name in (
            "",
            ".Tensor",
            ".nn",
            ".nn.functional",
            ".nn.attention.SDPBackend",
            ".nn.attention.sdpa_kernel",
        )
    ),
    # These train beside us, and read their weights by numpy.
    ("scripts/bench/_peers/torch.py", "torch"),
    ("scripts/bench/_race/torch_llama.py", "torch"),
    ("scripts/bench/_speed/torch_rank.py", "torch"),
    *(
        ("scripts/bench/_race/torch_worker.py", name)
        for name in ("torch", "torch.distributed", f"{_HOOKS}.default_hooks")
    ),
    *(("scripts/bench/_peers/torch_ddp.py", name) for name in ("torch", f"{_HOOKS}.powerSGD_hook")),
    *(
        ("scripts/bench/_peers/torch_hooks.py", name)
        for name in ("torch", "torch.distributed", "torch.utils._python_dispatch.TorchDispatchMode")
    ),
}


def executing(source):
    """The names in a module's source that can execute what is in a file."""
    names = {name for _, name in imported_names(source, "package")}
    found = {name for name in names if name.split(".")[0] in MODULES or name in CALLS}
    found |= {name for name in names if name.startswith("yaml.")} - YAML
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and ast.unparse(node).startswith("yaml."):
            found |= {ast.unparse(node)} - YAML
        if isinstance(node, ast.Call):
            found |= {ast.unparse(node.func)} & CALLS
            for given in node.keywords:
                true = not (isinstance(given.value, ast.Constant) and given.value.value is False)
                if given.arg in ("allow_pickle", "shell") and true:
                    found.add(given.arg)
    return found


@pytest.mark.long
def test_nothing_can_execute_what_is_in_a_file():
    found = {(str(p), name) for p in modules() for name in executing((ROOT / p).read_text(encoding="utf-8"))}
    assert found == EXCEPTIONS


class _Hostile:
    def __init__(self, target):
        self.target = target

    def __reduce__(self):
        return open, (self.target, "w")


@pytest.fixture
def hostile(tmp_path):
    """What creates `executed` when it is unpickled, and at no time does."""
    target = tmp_path / "executed"
    value = _Hostile(str(target))
    pickle.loads(pickle.dumps(value)).close()
    assert target.exists(), "the payload must do harm when unpickled"
    target.unlink()
    yield value
    assert not target.exists()


@pytest.fixture(scope="module")
def finished(corpus, tmp_path_factory):
    """The setup and the folder of a run with a checkpoint of step 7, and its state."""
    setup = build(tiny(corpus, **{"mesh.data": 2, "optimizer.name": "adams"}))
    state, folder = start(setup), tmp_path_factory.mktemp("home") / "run"
    state.step = 7
    save_run(setup, state, folder)
    return setup, folder, (state.params, state.opt_state)


@pytest.fixture
def checkpoint(finished, tmp_path):
    """A copy of the checkpoint, to do harm to."""
    shutil.copytree(finished[1], tmp_path / "run")
    yield tmp_path / "run" / "checkpoints" / "7"
    gc.collect()


def loaded(setup, checkpoint):
    state = restored(setup, checkpoint.parents[1])
    return state.params, state.opt_state


def replace(checkpoint, pattern, content):
    """Puts `content` in place of the largest such file, with checksums that fit."""
    path = max(checkpoint.glob(pattern), key=lambda path: path.stat().st_size)
    path.write_bytes(content)
    seal(checkpoint)


# Kinds of files in a checkpoint, and whether the state is restored without.
KINDS = {
    "params/ocdbt.process_*/d/*": False,
    "params/ocdbt.process_*/manifest.ocdbt": True,
    "params/d/*": False,
    "params/manifest.ocdbt": False,
    "params/_METADATA": True,
    "params/_sharding": True,
    "meta/metadata": False,
    "_CHECKPOINT_METADATA": True,
    "commit_success.txt": True,
}


@pytest.mark.long
def test_all_file_kinds_are_covered(checkpoint):
    for path in (path for path in checkpoint.rglob("*") if path.is_file()):
        name = path.relative_to(checkpoint).as_posix().replace("opt_state/", "params/")
        known = path.name == FILE or any(PurePosixPath(name).match(pattern) for pattern in KINDS)
        assert known, name


@pytest.mark.parametrize("pattern", KINDS)
@pytest.mark.long
def test_pickle_in_a_checkpoint_is_not_loaded(pattern, finished, checkpoint, hostile):
    """Nothing is loaded, or the whole state."""
    replace(checkpoint, pattern, pickle.dumps(hostile))
    if KINDS[pattern]:
        helpers.assert_bit_equal(loaded(finished[0], checkpoint), finished[2])
        return
    with pytest.raises(ValueError, match="nothing was loaded") as refused:
        loaded(finished[0], checkpoint)
    assert str(checkpoint) in str(refused.value)


@pytest.mark.parametrize("item", ["_CHECKPOINT_METADATA", "params/_METADATA"])
def test_code_named_in_orbax_metadata_is_not_imported(item, finished, checkpoint, hostile, monkeypatch):
    place = checkpoint.parents[2]
    (place / "hostile_module.py").write_text(
        "import pathlib\npathlib.Path(__file__).with_name('executed').touch()"
    )
    monkeypatch.syspath_prepend(place)
    text = (checkpoint / item).read_text()
    for name in ("orbax.checkpoint._src.handlers.json_checkpoint_handler.JsonCheckpointHandler", "jax.Array"):
        text = text.replace(f'"{name}"', '"hostile_module.Handler"')
    assert "hostile_module" in text
    replace(checkpoint, item, text.encode())
    with contextlib.suppress(ValueError):
        helpers.assert_bit_equal(loaded(finished[0], checkpoint), finished[2])


# What stands in place of a part of the metadata; of all of it where there is no part.
FORMS = {
    "a list": ("", []),
    "nothing": ("", None),
    "no parts": ("", {}),
    "no shapes": ("leaves", None),
    "no settings": ("config", None),
    "no totals": ("totals", None),
    "no position": ("data", None),
    "half a position": ("data", {"step": 3}),
    "a negative position": ("data.step", -(2**70)),
    "a setting that is none": ("config", {"optimizer.__class__": "adams"}),
    "a path that leads out": ("leaves.params", {"../../outside": "float32[4]"}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("form", FORMS)
def test_metadata_of_another_form_is_refused(form, finished, checkpoint):
    (path, value), whole = FORMS[form], {"": json.loads((checkpoint / "meta" / "metadata").read_text())}
    *outer, last = ["", *path.split(".")] if path else [""]
    part = whole
    for name in outer:
        part = part[name]
    part[last] = value
    replace(checkpoint, "meta/metadata", json.dumps(whole[""]).encode())
    with pytest.raises(ValueError):
        loaded(finished[0], checkpoint)


DEEP = b"[" * 20_000


@pytest.mark.parametrize("content", [None, DEEP], ids=["pickle", "deep"])
def test_malformed_checksums_are_refused(content, finished, checkpoint, hostile):
    (checkpoint / FILE).write_bytes(content or pickle.dumps(hostile))
    with pytest.raises(ValueError, match=f"{checkpoint / FILE} cannot be read"):
        loaded(finished[0], checkpoint)


@pytest.mark.parametrize("name", ["../secret", "{}/secret"])
def test_checksummed_path_outside_the_checkpoint_counts_as_missing(name, tmp_path):
    """It counts as missing, though it is there and has this size and checksum."""
    (tmp_path / "secret").write_text("1234")
    (tmp_path / "7").mkdir()
    sums = {name.format(tmp_path): [4, zlib.crc32(b"1234")]}
    (tmp_path / "7" / FILE).write_text(json.dumps(sums))
    assert "secret is missing" in find_damage(tmp_path / "7")


def test_writes_do_not_follow_symlinks(checkpoint, tmp_path):
    """A link in the place of a file that a run writes is replaced, not followed."""
    outside = tmp_path / "outside"
    outside.write_text("kept")
    (checkpoint / FILE).unlink()
    (checkpoint / FILE).symlink_to(outside)
    seal(checkpoint)
    assert outside.read_text() == "kept" and not (checkpoint / FILE).is_symlink()


def test_lock_does_not_follow_symlinks(checkpoint, tmp_path):
    outside, folder = tmp_path / "outside", checkpoint.parents[1]
    outside.write_text("kept")
    (folder / runs.LOCK_FILE).unlink(missing_ok=True)
    (folder / runs.LOCK_FILE).symlink_to(outside)
    with contextlib.suppress(ValueError, OSError), runs.lock_run(folder):
        pass
    assert outside.read_text() == "kept"


TAGS = ("!!python/object/apply:os.system [{}]", "!!python/object/new:os.system [{}]")


@pytest.mark.parametrize("tag", TAGS)
def test_code_in_yaml_is_refused(tag, tmp_path, hostile):
    target, path = tmp_path / "executed", tmp_path / "settings.yaml"
    path.write_text("run: " + tag.format(f'"touch {target}"'))
    with contextlib.suppress(yaml.YAMLError):
        yaml.unsafe_load(path.read_text())
    assert target.exists(), "the payload must do harm when it is loaded unsafely"
    target.unlink()
    with pytest.raises(ValueError, match=rf"{path} is not valid YAML"):
        settings.read_settings(path)


@pytest.mark.parametrize(
    ("name", "content"),
    [("config.json", DEEP), ("settings.yaml", 0), ("settings.json", pickle.HIGHEST_PROTOCOL)],
)
def test_settings_of_another_kind_are_refused(name, content, tmp_path, hostile, capsys):
    """A pickle as text and in binary, and brackets without an end."""
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else pickle.dumps(hostile, content))
    arguments = ["--resume", str(tmp_path)] if name == "config.json" else ["--config-file", str(path)]
    assert script.main(arguments) == 2
    assert str(path) in capsys.readouterr().err


@pytest.mark.parametrize(
    ("key", "number"),
    [("run.steps", "1e999"), ("run.steps", '"1e999"'), ("optimizer.density", f"1{'0' * 400}")],
)
def test_non_numeric_values_are_refused(key, number, tmp_path):
    (tmp_path / "settings.json").write_text(f'{{"{key}": {number}}}')
    with pytest.raises(ValueError, match=key):
        settings.Config.load(tmp_path / "settings.json")


@pytest.mark.parametrize("name", ["../../tokenizer", "os.system", "cos\nsystem\n(S'touch executed'\ntR."])
def test_a_tokenizer_is_a_known_name_or_a_file_there_is(name):
    with pytest.raises(ValueError, match="must be one of 'byte'"):
        get_tokenizer(name)


def test_a_pickle_as_a_tokenizer_or_as_tokens_is_refused(hostile, tmp_path):
    path = tmp_path / "tokenizer.json"
    path.write_bytes(pickle.dumps(hostile))
    with pytest.raises(ValueError, match=f"{path} must hold the tokenizer.json"):
        get_tokenizer(path)
    with pytest.raises(ValueError, match=f"must start with .* in {path}"):
        open_tokens(path)


def test_a_pickle_as_a_model_is_refused(tmp_path, hostile):
    config = {
        "model_type": "gpt2",
        **dict.fromkeys(("vocab_size", "n_positions", "n_embd", "n_layer", "n_head"), 8),
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "pytorch_model.bin").write_bytes(pickle.dumps(hostile))
    with pytest.raises(ValueError, match=r"no \.safetensors files"):
        import_hf(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(pickle.dumps(hostile))
    with pytest.raises((ValueError, OSError), match=r"model\.safetensors"):
        import_hf(tmp_path)
