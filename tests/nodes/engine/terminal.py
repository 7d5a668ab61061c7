"""Types into `shoal run -it` through a pseudo-terminal: checks the size, resizes it, and detaches."""

import os
import signal
import subprocess
import termios

keyboard, terminal = os.openpty()
termios.tcsetwinsize(keyboard, (31, 97))
settings = termios.tcgetattr(terminal)

script = "stty size; until [ \"$(stty size)\" = '40 120' ]; do sleep 0.1; done; echo resized; exec sh"
command = ["shoal", "run", "-it", "--name", "console", "box:1", "sh", "-c", script]
client = subprocess.Popen(command, stdin=terminal, stdout=terminal)


def expect(text: bytes) -> None:
    screen = b""
    while text not in screen:
        screen += os.read(keyboard, 4096)
        print(screen, flush=True)


expect(b"31 97")
termios.tcsetwinsize(keyboard, (40, 120))
client.send_signal(signal.SIGWINCH)
expect(b"resized")

os.write(keyboard, b"echo $((6 * 7))\r")
expect(b"42")

os.write(keyboard, b"\x10\x11")
assert client.wait() == 0
assert termios.tcgetattr(terminal) == settings
