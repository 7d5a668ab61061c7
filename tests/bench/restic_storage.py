"""A slow storage for restic, and a quick way to give a repository a long history.

restic_storage.py serve DIRECTORY PORT: serves restic's REST protocol on loopback, with 100 ms for each read.
restic_storage.py grow REPOSITORY COUNT: adds earlier backups, each with two snapshots and two index files.
"""

import base64
import hashlib
import json
import os
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parent.parent / "nodes" / "promises"))
from cheapen_key import seal

READ_SECONDS = 0.1


class Storage(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        pass

    def location(self) -> Path:
        return Path(self.path.partition("?")[0].lstrip("/"))

    def respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/vnd.x.restic.rest.v2")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_GET(self) -> None:
        time.sleep(READ_SECONDS)
        path = self.location()
        if self.path.endswith("/"):
            entries = list(os.scandir(path)) if path.is_dir() else []
            self.respond(200, json.dumps([{"name": one.name, "size": one.stat().st_size} for one in entries]).encode())
        elif not path.is_file():
            self.respond(404)
        elif wanted := self.headers["Range"]:
            start, end = wanted.removeprefix("bytes=").split("-")
            self.respond(206, path.read_bytes()[int(start) : int(end) + 1 if end else None])
        else:
            self.respond(200, path.read_bytes())

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        contents = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if "?create" not in self.path:
            self.location().parent.mkdir(parents=True, exist_ok=True)
            self.location().write_bytes(contents)
        self.respond(200)

    def do_DELETE(self) -> None:
        self.location().unlink(missing_ok=True)
        self.respond(200)


class Server(ThreadingHTTPServer):
    request_queue_size = 128


def ask(repository: Path, *arguments: str) -> Any:
    command = ["restic", "--no-cache", "--no-lock", "--json", "--repo", str(repository), *arguments]
    return json.loads(subprocess.run(command, check=True, capture_output=True).stdout)


def grow(repository: Path, count: int) -> None:
    master = ask(repository, "cat", "masterkey")
    key = b"".join(base64.b64decode(part) for part in (master["encrypt"], master["mac"]["k"], master["mac"]["r"]))

    def store(folder: str, document: dict[str, Any]) -> str:
        contents = seal(key, json.dumps(document).encode())
        name = hashlib.sha256(contents).hexdigest()
        (repository / folder / name).write_bytes(contents)
        return name

    index = ask(repository, "cat", "index", next((repository / "index").iterdir()).name)
    snapshots = ask(repository, "snapshots")
    archive, manifest = (
        next(one for one in snapshots if one["paths"] == [path]) for path in ("/archive.tar", "/manifest.json")
    )
    size = next(tag for tag in manifest["tags"] if tag.startswith("bytes="))

    for _ in range(count):
        store("snapshots", {**manifest, "tags": [f"completes={store('snapshots', archive)}", size]})
        store("index", index)
        store("index", index)


def main() -> None:
    command, directory, number = sys.argv[1:]
    if command == "grow":
        grow(Path(directory), int(number))
    else:
        os.chdir(directory)
        Server(("127.0.0.1", int(number)), Storage).serve_forever()


if __name__ == "__main__":
    main()
