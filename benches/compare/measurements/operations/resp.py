"""A small Redis client."""

import socket
from typing import Union

from support.members import HOST, Failed

Word = Union[str, int]


def encode(*words: Word) -> bytes:
    strings = [f"${len(str(word))}\r\n{word}\r\n" for word in words]
    return f"*{len(words)}\r\n{''.join(strings)}".encode()


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def close(self) -> None:
        self.replies.close()
        self.socket.close()

    def send(self, commands: list[bytes], depth: int = 1000, expect: bytes = b"") -> None:
        """Sends pipelines of `depth` commands. Each reply must start with `expect`."""
        for first in range(0, len(commands), depth):
            pipeline = commands[first:first + depth]
            self.socket.sendall(b"".join(pipeline))
            for command in pipeline:
                if not (reply := self.read_reply()).startswith(expect):
                    raise Failed(f"{command[:60]!r} returned {reply[:60]!r} instead of {expect!r}")

    def text(self, *words: Word) -> str:
        self.socket.sendall(encode(*words))
        return self.read_reply().decode()

    def read_reply(self) -> bytes:
        """Returns a reply as it is encoded."""
        line = self.replies.readline()
        if not line or line.startswith(b"-"):
            raise Failed(f"a command failed: {line.decode().strip() or 'the server closed the connection'}")
        if line.startswith(b"$") and line != b"$-1\r\n":
            return line + self.replies.read(int(line[1:]) + len(b"\r\n"))
        if line.startswith(b"*"):
            return line + b"".join(self.read_reply() for _ in range(int(line[1:])))
        return line
