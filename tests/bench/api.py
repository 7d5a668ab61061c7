"""The clients of `api` beside this file. Arguments: the daemon's socket and its process id."""
import json
import os
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

SOCKET, DAEMON = sys.argv[1:]
# All of version 1.44, by method and the first part of the path. `x` names nothing, `.` stands for no further part.
OPERATIONS = """
GET containers json x/json x/top x/logs x/changes x/export x/stats x/attach/ws x/archive
POST containers create prune x/resize x/start x/stop x/restart x/kill x/update x/rename x/pause x/unpause x/attach
POST containers x/wait x/exec; HEAD containers x/archive; PUT containers x/archive; DELETE containers x
GET images json search get x/json x/history x/get; POST images create prune load x/push x/tag; DELETE images x
POST build . prune; POST commit .; POST session .; POST auth .; GET distribution X/json
GET networks . x; POST networks create prune x/connect x/disconnect; DELETE networks x
GET volumes . x; POST volumes create prune; PUT volumes x; DELETE volumes x; POST exec x/start x/resize; GET exec x/json
GET swarm . unlockkey; POST swarm init join leave update unlock; GET nodes . x; POST nodes x/update; DELETE nodes x
GET services . x x/logs; POST services create x/update; DELETE services x; GET tasks . x x/logs
GET secrets . x; POST secrets create x/update; DELETE secrets x
GET configs . x; POST configs create x/update; DELETE configs x
GET plugins . privileges x/json; POST plugins pull create x/enable x/disable x/upgrade x/push x/set; DELETE plugins x
GET info .; GET version .; GET _ping .; HEAD _ping .; GET events .; GET system df
"""


def ask(method, path, body=None):
    client = HTTPConnection("shoal")
    client.sock = socket.socket(socket.AF_UNIX)
    client.sock.connect(SOCKET)
    client.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
    return client.getresponse()


def listed(_):
    return len(json.load(ask("GET", "/containers/json"))) == len(tasks)


def followed(_):
    """Returns the stream once it has had a line of each task, so that it stays open."""
    stream = ask("GET", "/services/web/logs?stdout=1&follow=1")
    return all(b"hello" in stream.readline() for _ in tasks) and stream


def executed(number):
    command = {"Cmd": ["sh", "-c", "echo hello"], "AttachStdout": True}
    made = json.load(ask("POST", f"/containers/{tasks[number % len(tasks)]['Id']}/exec", command))
    return b"hello" in ask("POST", f"/exec/{made['Id']}/start", {"Tty": False}).read()


def usage():
    with open(f"/proc/{DAEMON}/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGESIZE") >> 20, len(os.listdir(f"/proc/{DAEMON}/fd"))


def measure(name, client, count):
    together = threading.Barrier(count)

    def timed(number):
        together.wait()
        began = time.monotonic()
        try:
            return client(number), time.monotonic() - began
        except (OSError, KeyError):
            return False, 0

    with ThreadPoolExecutor(count) as pool:
        running, seen = [pool.submit(timed, number) for number in range(count)], []
        while not seen or not all(one.done() for one in running):
            time.sleep(0.02)
            seen.append(usage())
    times = sorted(took * 1000 for right, took in (one.result() for one in running) if right) or [0]
    memory, files = map(max, zip(*seen))
    print(f"{name:22}{count:8}{len(times):9}{times[len(times) // 2]:10.0f}{times[-1]:11.0f}{memory:6}{files:7}")


statuses = [
    ask(method, f"/{first}/{rest}".removesuffix("/.")).status
    for method, first, *rests in map(str.split, OPERATIONS.strip().replace(";", "\n").splitlines())
    for rest in rests
]
print(f"{len(statuses)} operations: {len(statuses) - statuses.count(501)} served, {statuses.count(501)} refused by name")
tasks = json.load(ask("GET", "/containers/json"))
print("idle with %d tasks: %d MiB, %d files" % (len(tasks), *usage()))
print(f"{'':22} at once answered median ms longest ms   MiB  files")
for name, client, count in ("list of 100", listed, 200), ("logs -f of 100 tasks", followed, 1), ("exec", executed, 50):
    for factor in 1, 10:
        measure(name, client, count * factor)
        time.sleep(1)
