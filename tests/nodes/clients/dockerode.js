// Tests dockerode against the node at DOCKER_HOST. That node must run a task of the service `web`.
const assert = require("node:assert/strict");
const { buffer } = require("node:stream/consumers");
const docker = new (require("dockerode"))();

(async () => {
  const TaskTemplate = { ContainerSpec: { Image: "web:1", StopSignal: "KILL" } };
  const service = await docker.createService({ Name: "js", TaskTemplate });
  const { Version, Spec } = await service.inspect();
  await service.update({ ...Spec, version: Version.Index, Mode: { Replicated: { Replicas: 2 } } });
  assert.equal((await docker.listTasks({ filters: { service: ["js"] } })).length, 2);
  await service.remove();
  const [web] = await docker.listContainers({ filters: { name: ["^web\\."] } });
  for (const start of [{}, { hijack: true, stdin: true }]) {
    const exec = await docker.getContainer(web.Id).exec({ Cmd: ["sh", "-c", "echo hi; exit 3"], AttachStdout: true });
    assert.equal((await buffer(await exec.start(start))).subarray(8).toString(), "hi\n");
    assert.equal((await exec.inspect()).ExitCode, 3);
  }
})();
