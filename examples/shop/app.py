"""A small shop that stores orders in PostgreSQL.

GET /           shows the version of the application and the container that answered
GET /orders     lists the orders
POST /orders    stores the request body as an order
DELETE /orders  deletes all orders
"""

import os
import socket
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from wsgiref.types import StartResponse, WSGIEnvironment

import psycopg2


def query(statement: str, *values: str) -> str:
    """Runs one SQL statement and returns the resulting orders, one per line."""
    password = Path("/run/secrets/db_password").read_text().strip()
    connection = psycopg2.connect(host="db", user="shop", password=password, connect_timeout=5)
    connection.autocommit = True

    with closing(connection), connection.cursor() as cursor:
        cursor.execute(statement, values)
        return "".join(f"{number} {item}\n" for number, item in cursor)


def respond(request: WSGIEnvironment) -> tuple[str, str]:
    """Returns the status and the body of the response."""
    match request["REQUEST_METHOD"], request["PATH_INFO"]:
        case "GET", "/":
            return "200 OK", f"shop version {os.environ['VERSION']} on {socket.gethostname()}\n"
        case "GET", "/orders":
            return "200 OK", query("SELECT id, item FROM orders ORDER BY id")
        case "POST", "/orders":
            item = request["wsgi.input"].read(1000).decode(errors="replace")
            return "201 Created", query("INSERT INTO orders (item) VALUES (%s) RETURNING id, item", item)
        case "DELETE", "/orders":
            deleted = query("DELETE FROM orders RETURNING id, item").splitlines()
            return "200 OK", f"deleted {len(deleted)} orders\n"
        case _:
            return "404 Not Found", "not found\n"


def application(request: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    status, body = respond(request)
    start_response(status, [("Content-Type", "text/plain; charset=utf-8")])
    return [body.encode()]
