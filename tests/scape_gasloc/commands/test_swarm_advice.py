"""The swarm commands that a cluster of unlike GPUs is offered work as they are printed."""

import contextlib
import json
import re
import shlex

import pytest

from _scape_common.hosts.group import Flags, describe
from scape_gasloc.commands import pretrain
from scape_gasloc.swarm.advice import swarm_commands
from scripts.bench._lib.hosts import start_logged
from scripts.bench._lib.processes import Group
from tests.helpers import long
from tests.scape_gasloc.chat_models import save_chats, save_model
from tests.scape_gasloc.distributed.cluster import until
from tests.scape_gasloc.runs_for_tests import environment


@pytest.mark.sampled
@pytest.mark.parametrize(
    "flags",
    [
        "--config tiny --mesh.data 2 --optimizer.name adamw --optimizer.bits 2 --run.rollbacks 1",
        "--config tiny --mesh.data 2 --mesh.replicas 2",
        "--config llama500m --optimizer.sharded True",
        "--config demo --link.bandwidth 1gbit --link.latency 5ms",
        "--config gasloc-demo --outer.delay 2",
        "--config tiny --mesh.worker 2 --outer.name diloco --outer.payload_dtype int4 --outer.local_steps 2 4",
    ],
)
def test_each_member_takes_its_share_of_the_run(flags):
    config, group = pretrain.parse(flags.split())[0], describe({}, Flags("node1:12345", 2, 0))
    commands = re.findall(r"(?m)^    .*? train (.*)", swarm_commands(config, flags.split(), group, False))
    first, second = (pretrain.parse(shlex.split(command))[0] for command in commands)
    assert (first.swarm.listen, second.swarm.addresses) == ("0.0.0.0:12345", ("node1:12345",))
    assert (2 * first.mesh.devices, 2 * first.tokens_per_step) == (
        config.mesh.devices,
        config.tokens_per_step,
    )


@long
def test_the_printed_commands_train_one_model(tmp_path):
    pytest.importorskip("zenoh")
    save_model(tmp_path / "model"), save_chats(tmp_path / "chats.jsonl")
    (tmp_path / "password.txt").write_text("twenty characters ok")
    (tmp_path / "password.txt").chmod(0o600)
    (tmp_path / "unlike.py").write_text(
        "import os, sys\n"
        "from scape_gasloc.commands import pretrain\n"
        "from _scape_common.hosts import consistency\n"
        "consistency.gpu_models = lambda: {'card ' + os.environ['JAX_PROCESS_ID']}\n"
        "sys.exit(pretrain.command())\n"
    )
    flags = "--config finetune --checkpoint.parameters_from model --data.source chats.jsonl --data.cache data"
    arguments = (*flags.split(), "--run.steps", "6", "--run.folder", "runs/first")
    with Group(
        tmp_path, arguments, 2, environment() | {"JAX_PLATFORMS": ""}, tmp_path / "unlike.py"
    ) as group:
        assert group.codes(120) == [2, 2]
        commands = re.findall(r"(?m)^    (.* train .*)", group.output(1))
    variables = environment() | {"JAX_COORDINATOR_ADDRESS": commands[1].split()[-1], "JAX_NUM_PROCESSES": "2"}
    with contextlib.ExitStack() as stack:
        members = []
        for command, log in zip(commands, group.files, strict=True):
            members.append(
                stack.enter_context(
                    start_logged(["sh", "-c", f"exec env {command}"], tmp_path, variables, log)
                )
            )
            stack.callback(members[-1].kill)
            # On loopback, whoever comes first listens.
            until(lambda: "waiting until" in group.output(0), lambda: group.output(0))
        assert [member.wait(240) for member in members] == [0, 0], group.output(0) + group.output(1)
    first, second = (json.loads(path.read_text()) for path in tmp_path.glob("runs/*/summary.json"))
    assert first["validation_loss"] == second["validation_loss"]
