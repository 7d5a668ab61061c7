"""Uses Testcontainers as a test suite does, and then exits without cleaning up, so that the reaper has to."""

import contextlib
import os
import socket
import urllib.request

from testcontainers.core.container import DockerContainer, Reaper
from testcontainers.core.labels import LABEL_SESSION_ID, SESSION_ID
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy


def confirm_registration() -> socket.socket:
    """Returns a connection that the reaper has acknowledged. The library can connect before the reaper listens."""
    connection: socket.socket = Reaper._socket
    connection.settimeout(60)
    with contextlib.suppress(ConnectionError):
        if connection.recv(4) == b"ACK\n":
            return connection

    LogMessageWaitStrategy("Started!").wait_until_ready(Reaper._container)
    connection = socket.create_connection(("127.0.0.1", Reaper._container.get_exposed_port(8080)), timeout=60)
    connection.sendall(f"label={LABEL_SESSION_ID}={SESSION_ID}\n".encode())
    assert connection.recv(4) == b"ACK\n"
    return connection


network = Network().create()
server = (
    DockerContainer("box:1")
    .with_command(["sh", "-c", "httpd -h /data && echo listening && exec sleep 600"])
    .with_copy_into_container(b"copied", "/data/page")
    .with_exposed_ports(80)
    .with_network(network)
    .with_network_aliases("server")
    .waiting_for(LogMessageWaitStrategy("listening"))
    .start()
)
registration = confirm_registration()

url = f"http://{server.get_container_host_ip()}:{server.get_exposed_port(80)}/page"
with urllib.request.urlopen(url, timeout=60) as response:
    assert response.read() == b"copied"

with DockerContainer("box:1").with_network(network) as client:
    result = client.exec(["wget", "-qO-", "http://server/page"])
    assert (result.exit_code, result.output) == (0, b"copied"), result

print(network.name, flush=True)
os._exit(0)
