"""Makes the newest key of a restic repository quick to open: cheapen_key.py REPOSITORY < PASSWORD.

restic tunes scrypt to take half a second, and has no option for that. A case of the promise test runs restic about a
hundred times. The section "Keys, Encryption and MAC" of restic's design document describes the format.
"""

import base64
import hashlib
import json
import os
import sys
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

NONCE_BYTES = 16
MAC_BYTES = 16


def derive(password: bytes, salt: bytes, n: int, r: int, p: int) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=n, r=r, p=p, dklen=64, maxmem=1 << 30)


def crypt(key: bytes, nonce: bytes, data: bytes) -> bytes:
    return bytes(Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(data))


def seal(key: bytes, data: bytes) -> bytes:
    nonce = os.urandom(NONCE_BYTES)
    encrypted = crypt(key, nonce, data)
    mask = Cipher(algorithms.AES(key[32:48]), modes.ECB()).encryptor().update(nonce)
    return nonce + encrypted + bytes(Poly1305.generate_tag(key[48:] + mask, encrypted))


def main() -> None:
    password = sys.stdin.buffer.read()
    path = max(Path(sys.argv[1], "keys").iterdir(), key=lambda file: file.stat().st_mtime_ns)
    document = json.loads(path.read_bytes())
    salt = base64.b64decode(document["salt"])
    sealed = base64.b64decode(document["data"])

    key = derive(password, salt, document["N"], document["r"], document["p"])
    master_key = crypt(key, sealed[:NONCE_BYTES], sealed[NONCE_BYTES:-MAC_BYTES])

    sealed = seal(derive(password, salt, 2, 1, 1), master_key)
    document.update(N=2, r=1, p=1, data=base64.b64encode(sealed).decode())
    contents = json.dumps(document).encode()
    path.with_name(hashlib.sha256(contents).hexdigest()).write_bytes(contents)
    path.unlink()


if __name__ == "__main__":
    main()
