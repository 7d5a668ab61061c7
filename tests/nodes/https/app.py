"""The application behind the proxy. It exits at once on SIGTERM, so only the proxy can prevent lost requests.

Usage: app.py NAME PORT, or app.py grpc PORT
"""
import asyncio
import hashlib
import os
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from aiohttp import web

NAME = sys.argv[1]
PORT = int(sys.argv[2])


async def describe(request: web.Request) -> web.Response:
    """Describes the request. The parameter `sleep` delays the response."""
    digest = hashlib.sha256()
    async for chunk in request.content.iter_any():
        digest.update(chunk)
    await asyncio.sleep(float(request.query.get("sleep", 0)))

    headers = {name.lower(): value for name, value in request.headers.items()}
    task = socket.gethostname()
    return web.json_response(
        {"name": NAME, "task": task, "path": request.raw_path, "headers": headers, "sha256": digest.hexdigest()}
    )


async def stream(request: web.Request) -> web.StreamResponse:
    """Sends one line and never ends."""
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b"first line\n")
    await asyncio.sleep(3600)
    return response


async def echo(request: web.Request) -> web.WebSocketResponse:
    websocket = web.WebSocketResponse()
    await websocket.prepare(request)
    async for message in websocket:
        await websocket.send_str(message.data)
    return websocket


def serve_grpc() -> None:
    """Serves echo.proto. Requests and responses have the same type, so they need not be decoded."""
    import grpc

    def repeat(notes: Iterator[bytes], context: Any) -> Iterator[bytes]:
        for note in notes:
            if b"fail" in note:
                context.abort(grpc.StatusCode.NOT_FOUND, "no such note")
            yield note

    server = grpc.server(ThreadPoolExecutor())
    methods = {"Repeat": grpc.stream_stream_rpc_method_handler(repeat)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Echo", methods)])
    server.add_insecure_port(f"0.0.0.0:{PORT}")
    server.start()
    server.wait_for_termination()


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if NAME == "grpc":
    serve_grpc()
else:
    app = web.Application()
    app.add_routes([web.get("/stream", stream), web.get("/echo", echo), web.route("*", "/{path:.*}", describe)])
    web.run_app(app, host="0.0.0.0", port=PORT, access_log=None, handle_signals=False)
