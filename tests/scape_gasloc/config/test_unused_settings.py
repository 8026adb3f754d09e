"""A setting that the user gave and that has no effect is warned of, and no other."""

import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.config import preset, update
from scape_gasloc.config._resolver import resolve
from scape_gasloc.config._unused_settings import harmless_settings, unused_settings

ADAMW = {"optimizer.name": "adamw"}
ROUNDS = {"outer.name": "gasloc", "mesh.worker": 2, "mesh.data": 1}


@pytest.mark.parametrize(
    "unused, beside, cure",
    [
        ({"optimizer.bits": 2}, ADAMW | ROUNDS, {"mesh.data": 2}),
        ({"optimizer.bits": 2}, ADAMW | {"mesh.data": 1}, {"optimizer.bits": 0}),
        ({"outer.learning_rate": 0.8, "outer.momentum": 0.7}, {"outer.name": "none"}, ROUNDS),
        ({"outer.learning_rate": 0.7}, {"outer.name": "local_sgd"}, ROUNDS),
        ({"outer.local_steps": 10}, {}, ROUNDS),
        ({"outer.fewest_steps": 2}, ROUNDS, {"outer.adapt": True}),
        ({"outer.random_signs": True}, ROUNDS | {"outer.name": "diloco"}, {"outer.payload_dtype": "int2"}),
        ({"outer.delay": 1}, ROUNDS | {"mesh.worker": 4}, {"outer.topology": "ring"}),
        ({"optimizer.density": 0.1}, ADAMW, {"optimizer.name": "scape"}),
        ({"optimizer.density_warmup_fraction": 0.5}, ADAMW, {"optimizer.name": "scape"}),
        ({"optimizer.implementation": "xla"}, ADAMW, {"optimizer.bits": 2}),
        ({"schedule.decay_fraction": 0.5}, {"optimizer.whiten": True}, {"schedule.name": "wsd"}),
    ],
    ids=lambda values: " ".join(values),
)
def test_a_setting_is_named_only_while_it_is_given_and_unused(unused, beside, cure):
    config = update(preset("tiny"), unused | beside)
    named = harmless_settings if "outer.delay" in unused else unused_settings
    (warning,) = named(config, unused | beside)
    assert warning.startswith(f"{', '.join(unused)} ha")
    assert named(config, beside) == named(update(config, cure), unused | beside | cure) == []


@pytest.mark.parametrize(
    "flags",
    ["--outer.momentum 0.5", "--swarm.wait_for 2", "--optimizer.dense nrom", "--optimizer.switched_at 3"],
)
def test_a_new_run_refuses_them(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert pretrain.main(["--config", "tiny", *flags.split()]) == 2
    assert flags.split()[0][2:] in capsys.readouterr().err and not any(tmp_path.iterdir())


def test_a_worker_that_sends_nothing_holds_no_entries_back():
    alone = ["--config", "tiny", "--mesh.data", "1"]
    densities = [pretrain.parse(alone + x)[0].optimizer.density for x in ([], ["--optimizer.density", "0.1"])]
    assert densities == [1, 0.1]


def test_a_settings_file_counts_as_given_unless_it_is_a_runs(tmp_path, capsys):
    config, file = update(preset("tiny"), ADAMW), tmp_path / "config.json"

    def explain():
        request = pretrain._request(pretrain._read_arguments(["--config-file", str(file)]))[0]
        pretrain._explain(request, resolve(request))

    config.save(file)
    explain()
    assert not capsys.readouterr().out
    file.write_text('{"optimizer": {"name": "adamw", "density": 0.1}}')
    explain()
    assert "optimizer.density has no effect" in capsys.readouterr().out
