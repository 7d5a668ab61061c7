"""Hosts for benchmarks: network namespaces, programs in them, and a cluster of their nodes. Needs root."""
import itertools
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar

ROOT = Path(__file__).resolve().parents[2]
ROUNDS = int(os.environ.get("ROUNDS", "3"))
# Distinguishes the namespaces of several `Hosts` in one process.
GROUPS = itertools.count()

Process = subprocess.Popen[bytes]
Result = TypeVar("Result")


def built(variable: str, path: str) -> str:
    """Returns the program that a variable names, or else builds it."""
    if variable not in os.environ:
        build = ["cargo", "build", "--release", "--locked"]
        subprocess.run(build, cwd=ROOT, check=True)
        os.environ[variable] = str(ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release" / path)
    return os.environ[variable]


def record(measure: str, program: str, value: float, unit: str) -> None:
    """Saves a figure for `tests/bench/chart`, if RESULTS names a file."""
    with open(os.environ.get("RESULTS", os.devnull), "a") as file:
        print(measure, program, value, unit, sep="\t", file=file)


def sh(line: str, inside: str | None = None, input: str | None = None) -> str:
    """Runs a line of shell, in the network namespace at the path `inside`, and returns what it printed."""
    enter = ["nsenter", f"--net={inside}"] if inside else []
    done = subprocess.run([*enter, "sh", "-ec", line], text=True, capture_output=True, input=input, check=False)
    if done.returncode:
        raise RuntimeError(f"{line}: {done.stdout[-500:]}{done.stderr[:500]}")
    return done.stdout


def until(look: Callable[[], Result], seconds: float = 60, pause: float = 0.1) -> Result:
    """Returns the first true result."""
    end, why = time.time() + seconds, None
    while time.time() < end:
        try:
            if found := look():
                return found
        except RuntimeError as error:
            why = error
        time.sleep(pause)
    raise TimeoutError(why)


def cpu_seconds(processes: Iterable[Process]) -> float:
    ticks = (Path(f"/proc/{one.pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13] for one in processes)
    return sum(int(user) + int(system) for user, system in ticks) / os.sysconf("SC_CLK_TCK")


def mebibytes(process: Process, field: str = "VmHWM") -> float:
    return int(Path(f"/proc/{process.pid}/status").read_text().split(field + ":")[1].split()[0]) / 1024


class Hosts(list[str]):
    """The paths of so many namespaces. Host N is 192.0.2.(N+1); two share a cable, more a switch."""

    def __init__(self, count: int) -> None:
        prefix = f"shoal-bench-{os.getpid()}-{next(GROUPS)}"
        self.names = [f"{prefix}-{number}" for number in range(count + 1)]
        self.directory = Path(tempfile.mkdtemp())
        self.started: list[Process] = []
        self.node_ids: list[str] = []
        sh(";".join(f"ip netns add {name}; ip -n {name} link set lo up" for name in self.names))
        *hosts, self.switch = (f"/run/netns/{name}" for name in self.names)
        super().__init__(hosts)
        sh("ip link add switch up type bridge", self.switch)
        for number, host in enumerate(self):
            if count != 2:
                peer = f"eth0 netns {self.names[number]}"
                sh(f"ip link add p{number} up master switch type veth peer {peer}", self.switch)
            elif number == 0:
                sh(f"ip link add eth0 type veth peer eth0 netns {self.names[1]}", host)
            sh(f"ip addr add 192.0.2.{number + 1}/24 dev eth0; ip link set eth0 up", host)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Kill all before waiting for any, or the remaining nodes would start replacement tasks.
        for process in self.started:
            process.kill()
        for process in self.started:
            process.wait()
        for number, name in enumerate(self.names):
            if number < len(self):
                self.kill(number)
            sh(f"ip netns del {name}")
        shutil.rmtree(self.directory, ignore_errors=True)
        for node in self.node_ids:
            sh(f"find /sys/fs/cgroup/shoal/{node} /sys/fs/cgroup/*/shoal/{node} -depth -type d -delete || true")

    def kill(self, number: int) -> None:
        """Ends all that runs on a host; containers end with their shims."""
        sh(f"ip netns pids {self.names[number]} | grep -vx {os.getpid()} | xargs -r kill -9 || true", self.switch)

    def start(self, line: str, inside: str, **streams: Any) -> Process:
        streams = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, **streams}
        self.started.append(subprocess.Popen(["nsenter", f"--net={inside}", "sh", "-c", "exec " + line], **streams))
        return self.started[-1]

    def found(self, program: str, count: int | None = None) -> list[Process]:
        """Runs a node on the first hosts, and returns their daemons."""
        self.program, daemons, join = program, [], ""
        for number, host in enumerate(self[:count]):
            flags = f"--name n{number} --data-dir {self.directory}/{number} --upstream 127.0.0.1:9 {join}"
            daemons.append(self.start(f"{program} --socket {self.directory}/{number}.sock up {flags}", host))
            token = until(partial(self.shoal, "join-token manager -q", number))
            join = f"--seed 192.0.2.1:7946 --token {token.strip()}"
        until(lambda: all(self.address(number) for number in range(len(daemons))))
        self.node_ids += self.shoal("node ls --quiet").split()
        return daemons

    def shoal(self, line: str, number: int = 0) -> str:
        return sh(f"{self.program} --socket {self.directory}/{number}.sock {line}")

    def address(self, number: int) -> str:
        """Returns the overlay address of a node."""
        return address_of("shoal0", self[number])

    def tasks(self) -> tuple[str, str]:
        """Runs a task on each of two nodes, and returns their network namespaces."""
        sh(f"{ROOT}/tests/bench/tiny-image {self.directory}/tiny.tar 127.0.0.1:9/tiny:1")
        self.shoal(f"image load {self.directory}/tiny.tar")
        self.shoal("service create --name idle --mode global --update-monitor 1ms 127.0.0.1:9/tiny:1")

        def of(number: int) -> str:
            task = self.shoal(f"node ps -q n{number}").split()[0]
            answer = sh(f"curl -s --unix-socket {self.directory}/{number}.sock http://x/containers/{task}/json")
            return f"/proc/{json.loads(answer)['State']['Pid']}/ns/net"

        return of(0), of(1)


def address_of(interface: str, inside: str) -> str:
    return "".join(sh(f"ip -4 -br addr show {interface}", inside).split()[2:3]).split("/")[0]
