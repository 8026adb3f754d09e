"""Who may not join, and what may not be mixed, is refused by name and costs no round."""

import contextlib
import dataclasses
import json
import shutil
import socket
import subprocess

import jax
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax.swarm import _network, _server
from gasloc_jax.swarm._access import free_address
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._transfers import Message, MessageSpec
from tests.gasloc_jax.members import LONG_SECS, STEP, H, address, member, until  # noqa: F401
from tests.gasloc_jax.side_by_side import make_batches, make_params
from tests.helpers import assert_close

# ruff: noqa: F811
PASSWORD = "correct horse battery"


@pytest.mark.parametrize(
    "settings, message",
    [
        ({"join": "192.0.2.1:7447"}, "join must be on loopback without a password"),
        ({"join": "example.invalid:7447"}, "join must be on loopback without a password"),
        ({"listen": "tcp/0.0.0.0:7447"}, "listen must be on loopback without a password"),
        ({"listen": "[::]:7447"}, "listen must be on loopback without a password"),
        ({"join": "0.0.0.0:7447", "password": PASSWORD}, "a wildcard address"),
        ({"join": "127.0.0.1"}, "join must be HOST:PORT"),
        ({"join": "udp/127.0.0.1:7447"}, "join must be HOST:PORT"),
        ({"join": "127.0.0.1:7447#iface=eth0"}, "join must be HOST:PORT"),
        ({"listen": "127.0.0.1:70000"}, "listen must be HOST:PORT"),
        ({"password": PASSWORD, "certificates": "any"}, "exclude each other"),
        ({"password": "short"}, "at least 12 characters"),
        ({"certificates": "nowhere"}, "without authority.pem, certificate.pem, key.pem"),
        ({"name": "a b"}, "name must be"),
        ({"max_age": 9}, "max_age must be at most 8"),
        ({"patience": float("nan")}, "patience must be"),
        ({"wait_for": 0}, "wait_for must be"),
    ],
)
def test_invalid_settings_are_refused(settings, message):
    """A Swarm opens nothing, so no address here is ever tried."""
    with pytest.raises(ValueError, match=message):
        gj.Swarm(**settings)


@pytest.mark.parametrize(
    "outer, options, message",
    [
        (gj.noloco(), {}, "supports only gasloc, diloco"),
        (gj.local_dadam(), {}, "supports only gasloc, diloco"),
        (optax.chain(gj.gasloc()), {}, "without an optax wrapper"),
        (gj.diloco(payload_dtype="int1"), {}, "payload_dtype int1 does not work in a swarm"),
        (gj.gasloc(topology=gj.mixing_matrix([[1.0]])), {}, "has a fixed size"),
        (gj.gasloc(), {"delay": 1}, "delay must be 0 in a swarm"),
    ],
)
def test_rounds_that_need_everybody_are_refused(outer, options, message):
    with pytest.raises(ValueError, match=message):
        gj.make_round(STEP, outer, gj.Swarm(), **options)


def test_round_after_leaving_the_swarm_is_refused(member):
    a = member().start()
    assert a.swarm.status.addresses[0].startswith("127.0.0.1:")
    a.swarm.close()
    with pytest.raises(ValueError, match="has not joined"):
        a.round(a.state, make_batches(1, H), H)


def test_an_address_in_use_is_refused(member, address):
    member().start()
    with pytest.raises(OSError, match=f"cannot listen on {address}: Address already in use"):
        member(join=(), listen=address).start()


def test_a_member_that_trains_something_else_is_refused(member):
    member(name="a", terms={"tokenizer": "byte"}).start()
    wider = make_params() | {"embedding": np.zeros((8, 3), np.float32)}
    with pytest.raises(
        ValueError, match=r"those of a: tokenizer is gpt2 here and byte there; model is 70 .* 67 "
    ) as e:
        member(gj.gasloc(payload_dtype="int8"), terms={"tokenizer": "gpt2"}).start(wider)
    assert "payload is int8 in blocks of 256 here and float32 there" in str(e.value)


@pytest.mark.long
def test_incompatible_swarms_ignore_each_other(member):
    seat = str(free_address())
    a = member(join=[seat], listen=seat, name="a").start()
    b = member(join=(), listen=str(free_address()), name="b", terms={"text": "prose"}).start()
    b.swarm._presence._network.join += a.swarm.join  # as if a had taken the address of b's first member
    until(lambda: (a.train(), a.notes)[1])
    a.train()
    assert a.notes == ["b is refused: text is not set here and prose there"]
    assert [x.name for x in a.swarm.members()] == ["a"]


def spoiled(name):
    def with_first(value):
        return lambda x: dataclasses.replace(
            x, arrays=[np.concatenate([[value], x.arrays[0][1:]], dtype="f4")]
        )

    return {
        "not finite": with_first(np.nan),
        "whose squares": with_first(1e30),
        "length is 264 bytes in place of 268": lambda x: dataclasses.replace(x, arrays=[x.arrays[0][1:]]),
        "length is 536 bytes": lambda x: dataclasses.replace(x, arrays=[x.arrays[0].astype(np.float64)]),
        "of round 7 in place of 0": lambda x: dataclasses.replace(x, round=7),
        "header is malformed": lambda x: dataclasses.replace(x, steps=-1),
        "longer than the 268 bytes": lambda x: type("Long", (Message,), {"size": 268})(
            [np.zeros(99, "f4")], x.round
        ),
    }[name]


def test_proposals_that_do_not_fit_are_refused(member):
    problems = ("not finite", "whose squares", "length is 264 bytes in place of 268", "length is 536 bytes")
    problems += ("header is malformed", "longer than the 268 bytes", "of round 7 in place of 0")
    a, b = (member(name=name, wait_secs=LONG_SECS, max_age=8).start() for name in "ab")
    alone = gj.make_round(STEP, gj.gasloc(), 1)
    state = alone.init(make_params())
    a.sees(b)
    for round, problem in enumerate(reversed(problems)):
        b.swarm._presence.server.offer(round, spoiled(problem)(Message([np.zeros(67, np.float32)], round)), 0)
        state, _ = alone(state, a.batches, H)
        a.train()
        assert a.swarm.last.missed == ("b",) and a.swarm.last.wait_secs < LONG_SECS
        assert a.notes[-1].startswith("the proposal of b is refused") and problem in a.notes[-1]
    assert_close(a.params, jax.device_get(alone.mean_params(state)), "exact")


def test_bfloat16_is_checked_as_numbers():
    bits = np.array([0x3F80, 0x7FC0], np.uint16)  # 1 and NaN
    assert MessageSpec.of([bits]).read(bits.view(np.uint8))
    with pytest.raises(ValueError, match="not finite"):
        MessageSpec.of([bits], bfloat16=True).read(bits.view(np.uint8))


def test_requests_are_limited(member):
    a, b = (member().start() for _ in range(2))
    b.sees(a)
    ask = lambda round: b.swarm._presence.ask(a.swarm.status, "proposal", a.round._codec.form, round)  # noqa: E731
    a.swarm._presence.server.offer(0, Message([np.zeros(67, np.float32)]), 0)
    assert [ask(0).after_rounds(0) is None for _ in range(2)] == [False, True]
    until(lambda: not a.swarm._presence.server._open)
    held = [ask(1 + n) for n in range(_server.MAX_QUESTIONS_OF_ONE + 3)]
    until(lambda: sum(x.done.is_set() for x in held) == 3)
    assert len(a.swarm._presence.server._held) == _server.MAX_QUESTIONS_OF_ONE


@pytest.mark.parametrize(
    "change",
    [{"round": -1}, {"round": 1.5}, {"name": "\x1b[2J"}, {"terms": {"a": 1}}, {"full_secs": float("nan")}],
)
def test_malformed_statuses_are_refused(change):
    fields = json.loads(Status("0" * 16, "a", 0.0).encode())
    assert Status.decode(json.dumps(fields | {"of a later version": 1}).encode()).name == "a"
    with pytest.raises(ValueError, match=f"its {next(iter(change))} is missing or malformed"):
        Status.decode(json.dumps(fields | change).encode())


def test_a_member_of_another_version_is_refused(member, address, monkeypatch):
    monkeypatch.setattr(Status, "encode", lambda self: b"{}")
    monkeypatch.setattr(_network, "_HEARTBEAT_SECS", 0.2)
    member().start()
    with pytest.raises(ValueError, match=r"a member answers, but its status is refused: .* the same version"):
        gj.Onlooker(address)


def test_wrong_password_is_refused(member, address):
    a = member(password=PASSWORD).start()
    for wrong in ("another long password", None):
        with pytest.raises(ConnectionError, match=f"answered at {address} .* is open, .* same password"):
            member(password=wrong, join_secs=1.0).start()
    with pytest.raises(ConnectionError):
        gj.Onlooker(address, join_secs=0.5)
    b = member(password=PASSWORD).start()
    a.sees(b)


def test_without_a_password_only_the_same_user_is_admitted(member, address, monkeypatch, tmp_path):
    member().start()
    with gj.Onlooker(address) as own:
        assert len(own.members()) == 1
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with pytest.raises(ConnectionError, match="only the user who started it"):
        gj.Onlooker(address, join_secs=0.3)


def test_errors_distinguish_closed_port_from_unknown_name(address, monkeypatch):
    with pytest.raises(ConnectionError, match=r"Port \d+ of 127.0.0.1 is closed. Start the first member"):
        gj.Onlooker(address, join_secs=0.1)

    def unknown(*arguments):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)  # so that no name server is asked
    with pytest.raises(ConnectionError, match=r"The name adas\.invalid is unknown"):
        gj.Onlooker("adas.invalid:7447", password=PASSWORD, join_secs=0.1)


def has_ipv6():
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.long
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificates")
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_documented_certificates_work(member, address, tmp_path, pytestconfig, host):
    if ":" in host and not has_ipv6():
        pytest.skip("loopback has no IPv6")
    page = (pytestconfig.rootpath / "docs" / "security.md").read_text(encoding="utf-8")
    (script,) = [block for block in page.split("```") if block.startswith("sh\n") and "openssl" in block]
    for name in ("ours", "theirs"):
        (tmp_path / name).mkdir()
        subprocess.run(["sh", "-ec", script[3:]], cwd=tmp_path / name, check=True, capture_output=True)
    ours, theirs = tmp_path / "ours/certificates", tmp_path / "theirs/certificates"
    join = address.replace("127.0.0.1", host)
    a, b = (member(join=join, certificates=ours).start() for _ in range(2))
    a.sees(b)
    assert a.swarm.status.addresses == (join,)
    shutil.copy(ours / "authority.pem", theirs)  # it trusts the swarm, which does not trust it
    for wrong in (theirs, None):
        with pytest.raises(ConnectionError):
            member(join=join, certificates=wrong, join_secs=1.0).start()
