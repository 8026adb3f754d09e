"""GPU processes keep only a cache that they share. This process plays one rank of two, with JAX's real cache on a CPU."""

import jax
import pytest
from jax.experimental.compilation_cache import compilation_cache

from _scape_common.hosts import gpu_cache
from scape_gasloc.distributed import programs


def use_cache(folder):
    jax.config.update("jax_compilation_cache_dir", folder and str(folder))
    compilation_cache.reset_cache()


@pytest.fixture(autouse=True)
def two_gpu_processes(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    folder, is_enabled = jax.config.jax_compilation_cache_dir, jax.config.jax_enable_compilation_cache
    yield
    jax.config.update("jax_enable_compilation_cache", is_enabled)
    use_cache(folder)


def cache_works():
    return [gpu_cache._compile_probe("step") for _ in range(2)] == [False, True]


@pytest.mark.parametrize("difference", [None, "folder", "disk", "flags", "unset"])
def test_a_rank_that_would_miss_disables_the_cache(difference, tmp_path, monkeypatch):
    def receive_from_rank_zero(topic, name):
        gpu_cache._compile_probe(name)
        if difference == "disk":
            (tmp_path / "cache").rename(tmp_path / "out of reach")
        if difference == "flags":
            monkeypatch.setenv("XLA_FLAGS", "--xla_gpu_autotune_level=1")
        use_cache({"folder": tmp_path / "other", "unset": None}.get(difference, tmp_path / "cache"))
        return name

    monkeypatch.setattr(jax, "process_index", lambda: 1)
    monkeypatch.setattr(gpu_cache, "broadcast_text", receive_from_rank_zero)
    monkeypatch.setattr(gpu_cache, "of_all", lambda topic, text: ["hit", text])
    use_cache(tmp_path / "cache")
    programs.compile_once("unused")
    assert jax.config.jax_enable_compilation_cache == cache_works() == (difference is None)


def test_rank_zero_disables_its_working_cache_if_another_rank_misses(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(gpu_cache, "of_all", lambda topic, text: [text, ""])
    use_cache(tmp_path)
    min_secs = jax.config.jax_persistent_cache_min_compile_time_secs
    programs.compile_once("unused")
    assert not cache_works() and "since process 1 cannot load" in capsys.readouterr().out
    assert not list(tmp_path.iterdir()) and jax.config.jax_persistent_cache_min_compile_time_secs == min_secs


def test_without_a_cache_nothing_is_said(capsys):
    use_cache(None)
    programs.compile_once("unused")
    assert not capsys.readouterr().out
