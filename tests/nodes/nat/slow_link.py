"""Connects the new TAP interfaces slow0 and slow1 with delay and loss, because not every kernel has netem.

Usage: slow_link.py DELAY_MS LOSS_PERCENT. Both apply to each direction. The link ends when standard input is closed.
"""

import contextlib
import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF = 0x400454CA
TAP_WITHOUT_HEADER = 0x1002
QUEUE_MAX = 10_000


def open_tap(name: bytes) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name, TAP_WITHOUT_HEADER))
    return tap


def forward(delay: float, loss: float) -> None:
    first = open_tap(b"slow0")
    second = open_tap(b"slow1")
    other = {first: second, second: first}
    queue: deque[tuple[float, int, bytes]] = deque()

    while True:
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select([sys.stdin.fileno(), *other], [], [], timeout)[0]:
            if source not in other:
                return
            frame = os.read(source, 2048)
            if random.random() >= loss and len(queue) < QUEUE_MAX:
                queue.append((time.monotonic() + delay, other[source], frame))

        while queue and queue[0][0] <= time.monotonic():
            _, destination, frame = queue.popleft()
            # Writing fails until the interface is up.
            with contextlib.suppress(OSError):
                os.write(destination, frame)


forward(float(sys.argv[1]) / 1000, float(sys.argv[2]) / 100)
