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


tasks = json.load(ask("GET", "/containers/json"))
print("idle with %d tasks: %d MiB, %d files" % (len(tasks), *usage()))
print(f"{'':22} at once answered median ms longest ms   MiB  files")
measure("list of 100", listed, 200)
measure("logs -f of 100 tasks", followed, 10)
measure("exec", executed, 50)
