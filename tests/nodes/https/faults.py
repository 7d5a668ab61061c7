"""A web server on port 8080 that misbehaves while the file /tmp/fault names a fault.

Usage: faults.py serve, faults.py set FAULT, or faults.py visit HOST
"""
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

FAULT = Path("/tmp/fault")


def answer(client: socket.socket) -> None:
    with client, suppress(OSError):
        client.recv(65536)
        while FAULT.read_text() == "hang":
            time.sleep(0.5)
        status = 500 if FAULT.read_text() == "error" else 200
        client.sendall(f"HTTP/1.1 {status} Status\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".encode())


def serve() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    FAULT.write_text("none")
    with socket.create_server(("0.0.0.0", 8080), backlog=2) as listener:
        listener.settimeout(0.2)
        while (fault := FAULT.read_text()) != "close":
            if fault == "freeze":
                time.sleep(0.2)
                continue
            with suppress(TimeoutError):
                threading.Thread(target=answer, args=(listener.accept()[0],)).start()
    signal.pause()


def visit(host: str) -> None:
    """Sends a few requests, and gives up on each quickly."""
    for _ in range(3):
        with suppress(OSError), socket.create_connection((host, 8080), timeout=0.3) as server:
            server.sendall(b"GET / HTTP/1.0\r\n\r\n")
            server.recv(1)


if sys.argv[1] == "serve":
    serve()
elif sys.argv[1] == "set":
    # This fails until the server has created the file.
    FAULT.read_text()
    FAULT.write_text(sys.argv[2])
else:
    visit(sys.argv[2])
