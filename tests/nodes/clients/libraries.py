"""docker-py, aiodocker and python-on-whales against the node at DOCKER_HOST, on which a task of `web` runs."""
import asyncio

import aiodocker
import docker
import python_on_whales


def docker_py():
    client = docker.from_env()
    service = client.services.create("web:1", name="py", mode=docker.types.ServiceMode("global"), stop_signal="KILL")
    assert service.attrs["Spec"]["Mode"] == {"Global": {}} and len(service.tasks()) == 3
    service.update(labels={"by": "py"})
    assert client.services.list(filters={"label": "by=py"}) == [service]
    service.remove()
    (web,) = client.containers.list(filters={"name": "^web"})
    assert web.image.tags == ["web:1"]
    for number in range(200):
        result = web.exec_run(["sh", "-c", f"printf {number}"])
        assert result == (0, b"%d" % number), (number, result)
    both = ["sh", "-c", "echo out; echo err >&2; exit 3"]
    assert web.exec_run(both, demux=True) == (3, (b"out\n", b"err\n"))
    assert web.exec_run(both, stdout=False) == (3, b"err\n")


async def aio():
    async with aiodocker.Docker() as client:
        template = {"ContainerSpec": {"Image": "web:1", "StopSignal": "KILL"}}
        await client.services.create(template, name="aio", networks=["front"])
        version = (await client.services.inspect("aio"))["Version"]["Index"]
        await client.services.update("aio", version, image="web:1")
        assert await client.tasks.list(filters={"service": "aio"})
        await client.services.delete("aio")
        assert len(await client.nodes.list()) == 3
        (web,) = await client.containers.list(filters='{"name":["^web"]}')
        async with (await web.exec(["sh", "-c", "echo hi"])).start() as stream:
            assert (await stream.read_out()).data == b"hi\n"


def whales():
    client = python_on_whales.docker
    assert client.info().swarm.control_available
    assert sorted(node.description.hostname for node in client.node.list()) == ["node1", "node2", "node3"]
    service = client.service.create("web:1", ["busybox", "sleep", "1"], detach=True)
    service.scale(2, detach=True)
    service.reload()
    assert service.spec.mode["Replicated"]["Replicas"] == 2 and service.previous_spec
    service.remove()
    assert [task.status.state for task in client.service.ps("web")] == ["running"] * 3
    (web,) = client.container.list(filters=[("name", r"^web\.")])
    assert web.state.running and web.execute(["sh", "-c", "echo hi"]) == "hi"
    assert web.id in client.network.inspect("front").containers


docker_py()
asyncio.run(aio())
whales()
