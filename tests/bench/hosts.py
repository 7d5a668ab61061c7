"""Hosts for benchmarks: network namespaces, programs in them, and a shoal of their nodes. Needs root."""
import json, os, shutil, subprocess, tempfile, time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ROUNDS = int(os.environ.get("ROUNDS", 3))


def built(variable, path):
    """Returns the program that a variable names, or else builds it."""
    if variable not in os.environ:
        subprocess.run("cargo build --release --locked --workspace --bins --examples".split(), cwd=ROOT, check=True)
        os.environ[variable] = str(ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release" / path)
    return os.environ[variable]


def sh(line, inside=None, input=None):
    """Runs a line of shell, in the network namespace at the path `inside`, and returns what it printed."""
    enter = ["nsenter", f"--net={inside}"] if inside else []
    done = subprocess.run([*enter, "sh", "-ec", line], text=True, capture_output=True, input=input)
    if done.returncode:
        raise RuntimeError(f"{line}: {done.stdout[-500:]}{done.stderr[:500]}")
    return done.stdout


def until(look, seconds=60):
    """Returns the first true result."""
    end, why = time.time() + seconds, None
    while time.time() < end:
        try:
            if found := look():
                return found
        except RuntimeError as error:
            why = error
        time.sleep(0.1)
    raise TimeoutError(why)


def cpu_seconds(processes):
    ticks = (Path(f"/proc/{one.pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13] for one in processes)
    return sum(int(user) + int(system) for user, system in ticks) / os.sysconf("SC_CLK_TCK")


def mebibytes(process, field="VmHWM"):
    return int(Path(f"/proc/{process.pid}/status").read_text().split(field + ":")[1].split()[0]) / 1024


class Hosts(list):
    """The paths of so many namespaces. Host N is 192.0.2.(N+1); two share a cable, more a switch."""

    def __init__(self, count):
        self.names = [f"shoal-bench-{os.getpid()}-{number}" for number in range(count + 1)]
        self.directory, self.started = Path(tempfile.mkdtemp()), []
        sh(";".join(f"ip netns add {name}; ip -n {name} link set lo up" for name in self.names))
        *hosts, self.switch = (f"/run/netns/{name}" for name in self.names)
        super().__init__(hosts)
        sh("ip link add switch up type bridge", self.switch)
        for number, host in enumerate(self):
            if count != 2:
                sh(f"ip link add p{number} up master switch type veth peer eth0 netns {self.names[number]}", self.switch)
            elif number == 0:
                sh(f"ip link add eth0 type veth peer eth0 netns {self.names[1]}", host)
            sh(f"ip addr add 192.0.2.{number + 1}/24 dev eth0; ip link set eth0 up", host)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.started:
            process.kill()
            process.wait()
        for number, name in enumerate(self.names):
            if number < len(self):
                self.kill(number)
            sh(f"ip netns del {name}")
        shutil.rmtree(self.directory, ignore_errors=True)

    def kill(self, number):
        """Ends all that runs on a host; containers end with their shims."""
        sh(f"ip netns pids {self.names[number]} | grep -vx {os.getpid()} | xargs -r kill -9 || true", self.switch)

    def start(self, line, inside, **streams):
        streams = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, **streams}
        self.started.append(subprocess.Popen(["nsenter", f"--net={inside}", "sh", "-c", "exec " + line], **streams))
        return self.started[-1]

    def found(self, program, count=None):
        """Runs a node on the first hosts, and returns their daemons."""
        self.program, daemons, join = program, [], ""
        for number, host in enumerate(self[:count]):
            flags = f"--name n{number} --data-dir {self.directory}/{number} --upstream 127.0.0.1:9 {join}"
            daemons.append(self.start(f"{program} --socket {self.directory}/{number}.sock up {flags}", host))
            join = "--seed 192.0.2.1:7946 --token " + until(lambda: self.shoal("join-token manager -q", number)).strip()
        until(lambda: all(self.address(number) for number in range(len(daemons))))
        return daemons

    def shoal(self, line, number=0):
        return sh(f"{self.program} --socket {self.directory}/{number}.sock {line}")

    def address(self, number):
        """Returns that of a node in the overlay."""
        return address_of("shoal0", self[number])

    def tasks(self):
        """Runs a task on each of two nodes, and returns their network namespaces."""
        sh(f"{ROOT}/tests/bench/tiny-image {self.directory}/tiny.tar tiny:1")
        self.shoal(f"image load {self.directory}/tiny.tar")
        self.shoal("service create --name idle --mode global --update-monitor 1ms tiny:1")
        def of(number):
            ask = lambda path: json.loads(sh(f"curl -s --unix-socket {self.directory}/{number}.sock http://x{path}"))
            task = self.shoal(f"node ps -q n{number}").split()[0]
            return f"/proc/{ask(f'/containers/{task}/json')['State']['Pid']}/ns/net"
        return of(0), of(1)


def address_of(interface, inside):
    return "".join(sh(f"ip -4 -br addr show {interface}", inside).split()[2:3]).split("/")[0]
