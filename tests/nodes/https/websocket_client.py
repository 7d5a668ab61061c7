"""Opens WebSockets through each node. Sends each line of standard input on all of them, and prints how many answered.

Usage: websocket_client.py CA_FILE ADDRESS...
"""
import asyncio
import ssl
import sys

import aiohttp

HOST = "app.shoal.test"
PER_NODE = 4


async def answers(websocket: aiohttp.ClientWebSocketResponse, line: str) -> bool:
    try:
        await websocket.send_str(line)
        return bool((await websocket.receive(timeout=20)).data == line)
    except (OSError, TimeoutError):
        return False


async def main() -> None:
    context = ssl.create_default_context(cafile=sys.argv[1])
    async with aiohttp.ClientSession(headers={"Host": HOST}) as session:
        websockets = [
            await session.ws_connect(f"wss://{address}/echo", ssl=context, server_hostname=HOST)
            for address in sys.argv[2:] * PER_NODE
        ]
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(sum([await answers(websocket, line) for websocket in websockets]), flush=True)


asyncio.run(main())
