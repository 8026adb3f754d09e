"""Only those who know a run's secret join it, and process 0 listens only where it must. All connections stay on loopback."""

import concurrent.futures
import contextlib
import json
import os
import socket
import ssl
import subprocess
import sys
import time

import psutil
import pytest

import gasloc_jax
import scape_jax
from _scape_common import credentials
from _scape_common.hosts import rendezvous, sockets
from _scape_common.hosts.group import Group
from gasloc_jax.swarm._access import free_address
from tests.helpers import long

FACTS = {"optimizer.name": "confidential"}
HELLO = {"group": "", "count": 2, "index": 1, "host": "stranger", "pid": 1, "facts": {}}


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "scape-gasloc"


def reached(port):
    for _ in range(600):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", port), 30)
        time.sleep(0.05)
    raise AssertionError("nobody listens")


def without_checks():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def test_processes_that_start_together_make_one_private_secret(home):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert len({*pool.map(lambda _: credentials.run_secret(), range(8))}) == 1
    assert [(x.name, x.stat().st_mode & 0o777) for x in home.iterdir()] == [("secret", 0o600)]
    for mode in (0o604, 0o640):
        (home / "secret").chmod(mode)
        with pytest.raises(ValueError, match=r"other users may read .* chmod 600"):
            credentials.run_secret()


def test_the_variable_needs_no_home_and_must_be_long(monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", os.devnull)
    with pytest.raises(ValueError, match=r"no secret can be kept .* the same SCAPE_SECRET"):
        credentials.run_secret()
    monkeypatch.setenv("SCAPE_SECRET", "x" * 19)
    with pytest.raises(ValueError, match="SCAPE_SECRET must have at least 20 characters"):
        credentials.run_secret()
    monkeypatch.setenv("SCAPE_SECRET", "x" * 20 + "\n")
    assert credentials.run_secret() == "x" * 20


def test_without_the_secret_nobody_learns_anything_or_disturbs_the_start(monkeypatch):
    address = free_address()
    monkeypatch.setattr(rendezvous, "_MAX_STRANGERS", 4)
    meet = lambda index: rendezvous.rendezvous(Group(2, index, str(address)), FACTS, 30.0)  # noqa: E731
    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        first = pool.submit(meet, 0)
        silent = [stack.enter_context(reached(address.port)) for _ in range(8)]
        assert silent[0].recv(1) == b""  # the oldest make room
        with reached(address.port) as plain, contextlib.suppress(ConnectionResetError):
            plain.sendall(json.dumps(HELLO).encode() + b"\n")
            assert len(plain.recv(4096)) <= 7  # an alert of TLS
        with pytest.raises(ssl.SSLError):
            without_checks().wrap_socket(reached(address.port))
        with (
            monkeypatch.context() as other,
            pytest.raises(ValueError, match=r"another secret.* SCAPE_SECRET"),
        ):
            other.setenv("SCAPE_SECRET", "that of somebody else")
            meet(1)
        meetings = meet(1), first.result()
        second_end, first_end = (stack.enter_context(x) for own in meetings for x in own.links.values())
        second_end.sendall(b"still connected")
        assert first_end.recv(99) == b"still connected"
    assert meetings[0].certificate == meetings[1].certificate and "stranger" not in meetings[1].names[1]


def test_a_server_with_a_certificate_in_place_of_the_secret_is_told_nothing(tmp_path):
    (tmp_path / "pem").write_text(credentials.make_certificate(b"any"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    with socket.create_server(("127.0.0.1", 0)) as server, concurrent.futures.ThreadPoolExecutor() as pool:
        group = Group(2, 1, f"127.0.0.1:{server.getsockname()[1]}")
        second = pool.submit(rendezvous.rendezvous, group, FACTS, 0.5)
        with pytest.raises(OSError):
            context.wrap_socket(server.accept()[0], server_side=True).close()
        assert isinstance(second.exception(), rendezvous.Missing)


@pytest.mark.parametrize(
    "host, resolved, bound",
    [
        ("127.0.0.1", [], ["127.0.0.1"]),
        ("localhost", [], ["127.0.0.1"]),
        ("[::1]", [], ["::1"]),
        ("node", ["10.0.0.1"], ["10.0.0.1"]),
        ("node", ["127.0.1.1"], ["::"]),
        ("node", ["10.0.0.1", "10.1.0.1"], ["::"]),
        ("192.0.2.1", [], ["192.0.2.1", "::"]),  # a router's
    ],
)
def test_process_0_listens_everywhere_only_if_it_cannot_know_its_address(host, resolved, bound, monkeypatch):
    tried = []

    def create_server(address, **_):
        tried.append(address[0])
        if address[0] == "192.0.2.1":
            raise OSError(sockets.errno.EADDRNOTAVAIL, "not here")

    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: True)
    monkeypatch.setattr(socket, "create_server", create_server)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [(0, 0, 0, "", (x, 0)) for x in resolved])
    sockets.listen(f"{host}:1")
    assert tried == bound


def test_a_script_alone_joins_nobody_and_errors_name_its_arguments():
    assert scape_jax.join_hosts is gasloc_jax.join_hosts and scape_jax.join_hosts() == 1
    with pytest.raises(ValueError, match="got no coordinator and no process"):
        scape_jax.join_hosts(processes=2)
    with pytest.raises(ValueError, match="A higher timeout_secs waits longer"):
        scape_jax.join_hosts(str(free_address()), 2, 1, timeout_secs=0.01)


SCRIPT = """
import os, sys, jax, numpy as np, scape_jax
from jax.experimental import multihost_utils
scape_jax.join_hosts()
ranks = multihost_utils.process_allgather(np.array(jax.process_index()))
gpus = jax.config.read("jax_cuda_visible_devices")
print("joined", ranks, gpus, os.environ["NCCL_SOCKET_IFNAME"], file=sys.stderr, flush=True)
sys.stdin.read()
"""


@long
def test_slurm_tasks_keep_their_gpus_listen_on_loopback_and_admit_no_stranger_to_jax(tmp_path):
    port = free_address().port
    slurm = {
        "SLURM_JOB_ID": "7",
        "SLURM_STEP_NODELIST": "localhost,second",
        "SLURM_NTASKS": "2",
        "SLURM_LOCALID": "0",
    }
    variables = os.environ | slurm | {"JAX_COORDINATOR_PORT": str(port), "CUDA_VISIBLE_DEVICES": "0,1,2,3"}
    variables.pop("NCCL_SOCKET_IFNAME", None)
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with contextlib.ExitStack() as stack:
        command = [sys.executable, "-c", SCRIPT]
        tasks = [subprocess.Popen(command, env=variables | {"SLURM_PROCID": x}, **pipes) for x in "01"]
        for task in tasks:
            stack.enter_context(task), stack.callback(task.kill)
        for task in tasks:
            assert "joined [0 1] all lo\n" in task.stderr
        connections = [x for task in tasks for x in psutil.Process(task.pid).net_connections()]
        listening = {x.laddr for x in connections if x.status == psutil.CONN_LISTEN}
        assert {x.ip.removeprefix("::ffff:") for x in listening} == {"127.0.0.1"}
        assert port in {x.port for x in listening}
        (tmp_path / "pem").write_text(credentials.make_certificate(b"another run"))
        for has_certificate in (False, True):
            context = without_checks()
            context.set_alpn_protocols(["h2"])
            if has_certificate:
                context.load_cert_chain(tmp_path / "pem")
            # gRPC greets a client that it admits. In TLS 1.3 a refusal comes after the handshake.
            with (
                context.wrap_socket(reached(port)) as link,
                contextlib.suppress(ssl.SSLError, ConnectionError),
            ):
                assert link.recv(1) == b""
        for task in tasks:
            task.stdin.close()
        assert [task.wait(60) for task in tasks] == [0, 0]
