"""Runs two servers in the CA's directory. Usage: front.py ADDRESS NODE

Port 14000 forwards to Pebble. It logs requests, holds responses, and adds renewal information (RFC 9773), which
Debian's Pebble lacks. Ports 80 and 443 act as a CDN that redirects to HTTPS, and forwards HTTPS to a node.
"""

import base64
import http.client
import json
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ADDRESS, NODE = sys.argv[1:]
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname = False
UNVERIFIED.verify_mode = ssl.CERT_NONE


class Handler(BaseHTTPRequestHandler):
    def forward(self, server: str, body: bytes | None = None) -> tuple[int, dict[str, str], bytes]:
        connection = http.client.HTTPSConnection(server, context=UNVERIFIED)
        connection.request(self.command, self.path, body, dict(self.headers))
        response = connection.getresponse()
        headers = {name: response.headers[name] for name in ("Location", "Replay-Nonce") if name in response.headers}
        return response.status, headers, response.read()

    def respond(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Ca(Handler):
    pebble = f"{ADDRESS}:14005"

    def do_HEAD(self) -> None:
        self.respond(*self.forward(self.pebble))

    def do_GET(self) -> None:
        if self.path == "/dir":
            directory = json.loads(self.forward(self.pebble)[2])
            directory["renewalInfo"] = f"https://{ADDRESS}:14000/renewal"
            if Path("no-key-change").exists():
                del directory["keyChange"]
            self.respond(200, {}, json.dumps(directory).encode())
            return

        year = 2200
        if Path("revoke-next").exists():
            Path("revoke-next").unlink()
            Path("revoked").write_text(self.path.split("/")[-1])
            year = 2020
        window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
        self.respond(200, {"Retry-After": "3600"}, json.dumps({"suggestedWindow": window}).encode())

    def do_POST(self) -> None:
        signed = self.rfile.read(int(self.headers["Content-Length"]))
        payload = json.loads(base64.urlsafe_b64decode(json.loads(signed)["payload"] + "==") or "{}")
        status, headers, body = self.forward(self.pebble, signed)
        if "replaces" in payload:
            body = json.dumps(json.loads(body) | {"replaces": payload["replaces"]}).encode()

        step = self.path.split("/")[1]
        sys.stderr.write(f"{step} {status} {json.dumps(payload)}\n")
        subprocess.run(["./hold", step, self.client_address[0]], check=True)
        self.respond(status, headers, body)


class Redirect(Handler):
    def do_GET(self) -> None:
        self.respond(301, {"Location": f"https://{self.headers['Host'].split(':')[0]}{self.path}"})


class Cdn(Handler):
    def do_GET(self) -> None:
        if Path("cdn-blocks").exists():
            self.respond(403, {})
        else:
            self.respond(*self.forward(NODE))


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("server.pem")
for port, handler in [(80, Redirect), (443, Cdn), (14000, Ca)]:
    listener = ThreadingHTTPServer((ADDRESS, port), handler)
    if port != 80:
        listener.socket = context.wrap_socket(listener.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=listener.serve_forever, daemon=True).start()
threading.Event().wait()
