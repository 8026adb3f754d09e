"""The commands of docs/two-sites.md lead from a text to an export, in small and on hosts that share no disk."""

import inspect
import re
import shlex
import subprocess
import sys

import pytest

from scape_gasloc.commands import plan
from scape_gasloc.config.presets import _TEXTS, preset
from scape_gasloc.report import read_run
from scripts.bench._lib import hosts
from scripts.bench._lib.supervised import MORTAL, Supervised
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT, environment, free_port

PAGE = re.sub(r" \\\n +", " ", (ROOT / "docs/two-sites.md").read_text())
SMALL = (
    "--model.n_layers 1 --model.width 32 --model.n_heads 2 --model.n_kv_heads 1 --model.ff_width 64 --model.vocab_size 257 "
    "--model.dtype float32 --data.length 32 --data.global_batch 8 --data.accumulate 1 --mesh.data 2 --run.steps 1500 "
    "--checkpoint.every 60 --eval.final_batches 0"
).split()


def command(name):
    return shlex.split(re.search(rf"(?m)^scape-gasloc ({name} .*)", PAGE)[1])


def test_the_page_prepares_what_the_configuration_reads():
    text, tokenizer = _TEXTS[folder := preset("llama1b").data.source]
    assert command("prepare") == f"prepare --source {text} --tokenizer {tokenizer} --out {folder}".split()


@long
def test_the_page_trains_what_plan_advises(capsys):
    assert plan.main(command("plan")[1:]) == 0
    assert f" {shlex.join(command('train'))}\n" in capsys.readouterr().out


@long
@pytest.mark.skipif(not hosts.can_be_made(), reason=hosts.NEEDS)
def test_the_second_site_is_lost_and_returns_and_then_exports(tmp_path):
    def run_on(site, *words):
        program = [sys.executable, "-m", "scape_gasloc", *words]
        return subprocess.check_output(program, cwd=site.home, env=environment(), text=True)

    sites = [hosts.Host(tmp_path / name, outside=MORTAL) for name in ("first", "second")]
    (text := tmp_path / "text.txt").write_text(inspect.getsource(inspect))
    for site in sites:
        site.home.mkdir()
        local = ["--source", text, "--subset", "", "--tokenizer", "byte", "--separator", r"\n\n"]
        run_on(site, *command("prepare"), *local)
    flags = command("train")[1:-3]
    with Supervised(
        sites, [f"127.0.0.1:{free_port()}" for _ in sites], [*flags, *SMALL], environment()
    ) as run:
        run.start(0), run.start(1)
        run.wait_until(lambda: (run.step_of({0, 1}) or 0) > 120, 600)
        run.kill(1)
        run.wait_until(lambda: ": lost " in run.output(0), 60)
        run.start(1)
        assert run.codes(900) == [0, 0]
        assert "to take in" in run.output(0)
    summary = read_run(sites[1].home / "runs/llama1b").summary
    assert summary["tokens"] == 1500 * 8 * 32 and summary["epochs"] > 2
    loss = re.search(r"loss +\S +([\d.]+)", run_on(sites[1], *command("evaluate")))[1]
    assert float(loss) == pytest.approx(summary["validation_loss"], abs=2e-4)
    assert "mean of 2 workers" in run_on(sites[1], *command("export"))
