"""Uses Testcontainers as a test suite does, and then exits without cleaning up, so that the reaper has to."""

import os
import urllib.request

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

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

url = f"http://{server.get_container_host_ip()}:{server.get_exposed_port(80)}/page"
with urllib.request.urlopen(url, timeout=60) as response:
    assert response.read() == b"copied"

with DockerContainer("box:1").with_network(network) as client:
    result = client.exec(["wget", "-qO-", "http://server/page"])
    assert (result.exit_code, result.output) == (0, b"copied"), result

print(network.name, flush=True)
os._exit(0)
