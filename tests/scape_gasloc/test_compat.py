"""Each internal that the trainer borrows is there today, and its loss is told or costs only time."""

import hashlib
import importlib
import types

import jax
import numpy as np
import pytest
from jax._src import cache_key, distributed
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax._src.lib import _jax

from _scape_common import _compat as common
from _scape_common.hosts import texts
from scape_gasloc import _compat
from scape_gasloc.report.trackers import TensorBoard
from scape_gasloc.simulate import gpu_compiler
from tests.scape_gasloc.runs_for_tests import python

CHECKS = ("check_cudnn_version", "check_compute_capability", "is_cuda_compute_capability_equal")


@pytest.fixture(autouse=True)
def patches_are_undone(monkeypatch):
    patched = [(cache_key, "_hash_accelerator_config"), (_jax, "make_gloo_tcp_collectives")]
    for module, name in (*patched, *((cudnn, name) for name in CHECKS)):
        monkeypatch.setattr(module, name, getattr(module, name))


def output_of(code, folder):
    done = python("-c", code, cwd=folder, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_compat_imports_neither_jax_nor_numpy(tmp_path):
    assert (
        output_of("import sys, scape_gasloc._compat; print({'jax', 'numpy'} & {*sys.modules})", tmp_path)
        == "set()"
    )


def test_without_the_service_one_process_continues_and_several_are_told(monkeypatch):
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    assert common.coordination() == (None, 0, 1)
    monkeypatch.delattr(distributed, "global_state")
    with pytest.raises(RuntimeError, match="can have only one process"):
        texts.of_all("topic", "text")
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: False)
    assert texts.of_all("topic", "text") == ["text"]


def test_gloo_gets_its_address_or_a_warning_says_so(monkeypatch):
    assert "hostname" in _jax.make_gloo_tcp_collectives.__doc__
    common.set_gloo_address("127.0.0.1")
    assert _jax.make_gloo_tcp_collectives.keywords == {"hostname": "127.0.0.1"}
    monkeypatch.delattr(_jax, "make_gloo_tcp_collectives")
    with pytest.warns(UserWarning, match="only by what their names resolve to"):
        common.set_gloo_address("127.0.0.1")


def test_the_key_to_a_program_has_the_processor():
    keys = []
    for processor in ("old", "new", "old"):
        _compat.set_cache_key_processor(processor)
        cache_key._hash_accelerator_config(digest := hashlib.sha256(), np.array(jax.devices()))
        keys.append(digest.digest())
    assert keys[0] == keys[2] != keys[1]


def test_without_that_name_the_cache_works_for_the_first_process(monkeypatch):
    monkeypatch.delattr(cache_key, "_hash_accelerator_config")
    with pytest.warns(UserWarning, match="all processes but the first compile"):
        _compat.set_cache_key_processor("any")


@pytest.mark.parametrize("gone", CHECKS)
def test_cudnn_is_allowed_or_the_other_attention_is_named(gone, monkeypatch):
    gpu_compiler.allow_cudnn()
    assert cudnn.check_compute_capability("8.0") and not cudnn.is_cuda_compute_capability_equal("8.0")
    monkeypatch.delattr(cudnn, gone)
    with pytest.raises(RuntimeError, match=r"--model\.attention xla"):
        gpu_compiler.allow_cudnn()


def test_a_list_of_devices_or_the_setting_that_needs_none(monkeypatch):
    assert list(_compat.device_list(jax.devices())) == jax.devices()
    monkeypatch.delattr(_jax, "DeviceList")
    with pytest.raises(RuntimeError, match=r"--optimizer\.offload off"):
        _compat.device_list(jax.devices())


@pytest.mark.parametrize("needs_torch", [False, True])
def test_tensorboard_imports_torch_only_if_it_must(needs_torch, tmp_path):
    (tmp_path / "torch.py").write_text("Tensor = None")
    if needs_torch:
        (tmp_path / "tensorboardX.py").write_text("import torch\nclass SummaryWriter: ...")
    code = "import sys, scape_gasloc._compat as c; print(c.import_summary_writer().__name__, 'torch' in sys.modules)"
    assert output_of(code, tmp_path) == f"SummaryWriter {needs_torch}"


def test_the_end_of_tensorboards_thread_is_an_error(tmp_path):
    board = TensorBoard(tmp_path, 0)
    board._board.close()
    with pytest.raises(OSError, match="cannot be written"):
        board.write(1, {"loss": 1.0})


def test_without_that_thread_tensorboard_warns_and_writes(tmp_path, monkeypatch):
    written = []
    writer = types.SimpleNamespace(add_scalar=lambda *figure: written.append(figure))
    monkeypatch.setattr(importlib.import_module("tensorboardX"), "SummaryWriter", lambda *_, **__: writer)
    with pytest.warns(UserWarning, match="a full disk can stall"):
        TensorBoard(tmp_path, 0).write(1, {"loss": 2.0})
    assert written == [("loss", 2.0, 1)]
