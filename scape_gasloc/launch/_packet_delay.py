"""Emulates link latency on kernels without netem, by forwarding frames between pairs of tap devices."""

import collections
import contextlib
import fcntl
import os
import select
import struct
import time
from collections.abc import Sequence
from typing import NoReturn

# From linux/if_tun.h. With the header of virtio and its offloads, TCP's segments pass 64 KB at a time and without checksums.
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_IFF_TAP, _IFF_NO_PI, _IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
_TUN_F_CSUM, _TUN_F_TSO4 = 0x01, 0x02
_FRAME_BYTES = 1 << 17


def _open_tap(name: str) -> int:
    """Makes an interface in the current network, which lasts as long as the file that is returned."""
    end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR))
    fcntl.ioctl(end, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
    return end


def _forward_frames(cables: Sequence[tuple[int, int]], delay_secs: float) -> NoReturn:
    """Passes frames between the two ends of each cable. Those that enter at its first end are delayed."""
    with contextlib.suppress(PermissionError):  # Busy workers would otherwise add to the delay.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    other = dict(cables) | {second: first for first, second in cables}
    delayed = {first for first, _ in cables}
    in_flight: collections.deque[tuple[float, int, bytes]] = collections.deque()
    ends = select.epoll()
    for end in other:
        ends.register(end, select.EPOLLIN)
    while True:
        # epoll's own timeout is in whole milliseconds.
        select.select([ends], [], [], max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None)
        for end, _ in ends.poll(0):
            frame = os.read(end, _FRAME_BYTES)
            if end in delayed:
                in_flight.append((time.monotonic() + delay_secs, other[end], frame))
            else:
                _write_frame(other[end], frame)
        while in_flight and in_flight[0][0] <= time.monotonic():
            _write_frame(*in_flight.popleft()[1:])


def _write_frame(end: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # An interface that is down loses it.
        os.write(end, frame)
