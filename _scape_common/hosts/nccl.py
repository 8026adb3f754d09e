"""Points NCCL at the network interface on which the hosts met.

By itself NCCL takes an interface named ib*, or else the first that is no loopback, and so passes by a VPN.
"""

import ctypes
import ipaddress
import os
import socket
import sys
from pathlib import Path

INTERFACE = "NCCL_SOCKET_IFNAME"
_RDMA_ADAPTERS = Path("/sys/class/infiniband")
_ADDRESS_IN_SOCKADDR: dict[int, slice] = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}


class _Ifaddrs(ctypes.Structure):
    """The first fields of an entry of getifaddrs(3), through which NCCL sees the interfaces too."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.POINTER(ctypes.c_ushort)),  # which begins with its family
    )


def bind_nccl(address: str, announce: bool) -> None:
    """Makes NCCL use the interface that has this host's `address`, unless the user has chosen one."""
    if os.environ.get(INTERFACE) or sys.platform != "linux":  # NCCL runs nowhere else
        return
    wanted = ipaddress.ip_address(address.partition("%")[0])
    found = [(name, x) for name, x in _interface_addresses() if x.version == wanted.version]
    # NCCL reads a colon as the start of a port, so an alias such as eth0:1 goes by its device.
    device = next((name.partition(":")[0] for name, x in found if x == wanted), None)
    # It takes the device's first address, which on lo reaches no other host.
    first = next((x for name, x in found if name == device), None)
    if first is None or first.is_loopback:
        print(
            f"NCCL cannot be bound to {address}, and chooses an interface unless you set {INTERFACE}",
            flush=True,
        )
        return
    os.environ[INTERFACE] = f"={device}"  # without the sign it is a prefix
    if wanted.version == 6:
        os.environ.setdefault("NCCL_SOCKET_FAMILY", "AF_INET6")
    line = f"the hosts met on {device}, so on GPUs NCCL uses it too ({first}) unless you set {INTERFACE}"
    if "NCCL_NET" not in os.environ and any(_RDMA_ADAPTERS.glob("*")):
        line += "; gradients take InfiniBand or RoCE unless you set NCCL_NET=Socket"
    if announce:
        print(line, flush=True)


def _interface_addresses() -> list[tuple[str, ipaddress.IPv4Address | ipaddress.IPv6Address]]:
    """Lists this host's addresses with the names of their interfaces, for which Python has no function."""
    libc, first = ctypes.CDLL(None), ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)) != 0:
        return []
    found, pointer = [], first.value
    while pointer:
        entry = _Ifaddrs.from_address(pointer)
        # A sockaddr begins with its family, which says where its address lies.
        if entry.address and (part := _ADDRESS_IN_SOCKADDR.get(entry.address[0])):
            packed = ctypes.string_at(entry.address, part.stop)[part]
            found.append((os.fsdecode(entry.name), ipaddress.ip_address(packed)))
        pointer = entry.next
    libc.freeifaddrs(first)
    return found
