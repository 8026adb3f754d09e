"""Homes behind routers that translate addresses, joined by an "internet" that delays and loses packets and leads nowhere.

All of it lives in namespaces that end with the process. The internet is a thread that carries packets between tun devices,
since many kernels lack netem. Needs Linux, iproute2 and nftables, but not root.
"""

import collections
import fcntl
import os
import random
import select
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Sequence

from scape_gasloc.launch._network_namespaces import find_tool

PORT = 7447
_INSIDE = "IN_NAMESPACES_FOR_HOMES"
_UNSHARE = "unshare --map-root-user --net --mount --pid --fork --kill-child --mount-proc".split()
_TUNSETIFF, _IFF_TUN_NO_PI = 0x400454CA, 0x1001  # from linux/if_tun.h
_FIREWALL = """table ip home {
    chain own { type filter hook input priority 0; iifname wan drop; }
    chain inward { type nat hook prerouting priority -100; %s }
    chain outward { type nat hook postrouting priority 100; oifname wan masquerade random; }
}"""


def why_not() -> str:
    """What this machine lacks for homes; empty if nothing."""
    if missing := [name for name in ("unshare", "ip", "tc", "nft") if find_tool(name) is None]:
        return f"homes need {', '.join(missing)} (Debian: iproute2 and nftables)"
    trial = subprocess.run([*_UNSHARE, "test", "-w", "/dev/net/tun"], capture_output=True, check=False)
    return "homes need user namespaces and /dev/net/tun" if trial.returncode else ""


def enter_namespaces() -> None:
    """Starts this program anew in namespaces of its own, unless it is there already."""
    if _INSIDE in os.environ:
        return
    if problem := why_not():
        raise ValueError(f"{problem}.")
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    os.execvpe("unshare", [*_UNSHARE, *sys.orig_argv], os.environ | {_INSIDE: "1", "PATH": path})


def _run(command: str, text: str | None = None) -> None:
    subprocess.run(command.split(), input=text, text=True, check=True)


class Homes:
    """Homes that last until the process ends. Call `enter_namespaces` first.

    Args:
      names: of the homes.
      forwarding: those whose routers forward PORT.
      round_trip_secs, loss: between any two of them; the loss is that of each way.

    Attributes:
      cut_off: names of the homes whose packets are all lost.
    """

    def __init__(self, names: Sequence[str], forwarding: Sequence[str], round_trip_secs: float, loss: float):
        if _INSIDE not in os.environ:
            raise RuntimeError("homes must not be built in the machine's own network.")
        self._names, self._delay_secs, self._loss = list(names), round_trip_secs / 2, loss
        self.cut_off: set[str] = set()
        _run("mount -t tmpfs none /run")  # for the namespaces' names
        self._lines = {name: self._build(name, name in forwarding) for name in names}
        threading.Thread(target=self._carry, daemon=True).start()

    def address(self, name: str) -> str:
        """That of the home's router, as the others see it."""
        return f"10.200.0.{self._names.index(name) + 1}"

    def at(self, name: str) -> list[str]:
        """The words before a command that runs in a home."""
        return ["ip", "netns", "exec", name]

    def _build(self, name: str, forwards: bool) -> int:
        router, lan = f"{name}-router", f"192.168.{self._names.index(name) + 1}"
        line = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(line, _TUNSETIFF, struct.pack("16sH22x", b"wan", _IFF_TUN_NO_PI))
        for command in (
            f"netns add {name}",
            f"netns add {router}",
            f"link set wan netns {router}",
            f"-n {name} link set lo up",
            f"-n {name} link add eth0 up type veth peer name lan netns {router}",
            f"-n {name} address add {lan}.10/24 dev eth0",
            f"-n {router} address add {lan}.1/24 dev lan",
            f"-n {router} address add {self.address(name)}/24 dev wan",
            f"-n {router} link set lan up",
            f"-n {router} link set wan up",
            f"-n {router} route add default dev wan",
            f"-n {name} route add default via {lan}.1",
        ):
            _run(f"ip {command}")
        subprocess.run([*self.at(router), "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"], check=True)
        forward = f"iifname wan tcp dport {PORT} dnat to {lan}.10;" if forwards else ""
        _run(f"ip netns exec {router} nft -f -", _FIREWALL % forward)
        return line

    def _carry(self) -> None:
        senders = {line: name for name, line in self._lines.items()}
        receivers = {socket.inet_aton(self.address(name)): name for name in self._names}
        on_the_way: collections.deque[tuple[float, str, bytes]] = collections.deque()
        chance = random.Random(0)
        while True:
            secs = max(0.0, on_the_way[0][0] - time.monotonic()) if on_the_way else 0.1
            for line in select.select(list(senders), [], [], secs)[0]:
                packet = os.read(line, 2048)
                to = receivers.get(packet[16:20])
                if to and not self.cut_off & {to, senders[line]} and chance.random() >= self._loss:
                    on_the_way.append((time.monotonic() + self._delay_secs, to, packet))
            while on_the_way and on_the_way[0][0] <= time.monotonic():
                _, to, packet = on_the_way.popleft()
                os.write(self._lines[to], packet)
