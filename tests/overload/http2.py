"""Produces the frames of hostile HTTP/2 and gRPC connections (RFC 9113 and RFC 7541).

Uploads obey flow control, because the member would otherwise reset them before they take memory.
Requests with small bodies are precomputed, and ignore the member's limits.
"""

import functools
import struct

from . import requests
from .mix import Pace, Protocol, Quirk, Request

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE = 4
CANCEL = 8

FRAME_HEAD_BYTES = 9
FRAME_BYTES_MAX = 16_384
DEFAULT_WINDOW_BYTES = 65_535
WINDOW_BYTES_MAX = 2**31 - 1

# The first adds the header `a` to the HPACK table. The second refers to it in one byte.
NEW_HEADER = b"\x40\x01a\x00"
INDEXED_HEADER = b"\xbe"


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def hpack_string(text):
    if len(text) < 0x7F:
        return bytes([len(text)]) + text.encode()
    return b"\x7f" + requests.varint(len(text) - 0x7F) + text.encode()


class Frames:
    """The frames that all connections of a group share."""

    def __init__(self, group, headers):
        self.group = group
        if group.protocol == Protocol.GRPC:
            method, path, self.body = requests.grpc(group.request)
            headers = {**headers, "content-type": "application/grpc"}
        else:
            method, path, self.body = requests.http(group.request)
            if self.body:
                headers = {**headers, "content-length": str(len(self.body))}
        if group.pace == Pace.STALLED:
            self.body = self.body[:-1]
        self.is_upload = len(self.body) > FRAME_BYTES_MAX

        # The first request adds all headers to the table, where the newest has the lowest index.
        fields = {":method": method, ":scheme": "http", ":path": path, ":authority": "127.0.0.1"}
        fields.update(headers)
        literals = [b"\x40" + hpack_string(name) + hpack_string(fields[name]) for name in fields]
        indexes = [INDEXED_HEADER[0] + age for age in range(len(fields), 0, -1)]
        repeated = INDEXED_HEADER * group.repeats if Quirk.HEADERS in group.quirks else b""
        self.first_block = b"".join(literals) + NEW_HEADER + repeated
        self.later_block = bytes(indexes) + repeated
        self.start_all = functools.lru_cache(maxsize=8)(self._start_all)

    def _start_all(self, streams):
        return b"".join(self.start(stream) for stream in streams)

    def start(self, stream):
        """Returns the headers of an upload, or all frames of another request."""
        block = self.first_block if stream == 1 else self.later_block
        has_trailers = Quirk.TRAILERS in self.group.quirks
        if not (self.body or has_trailers or self.group.pace == Pace.STALLED):
            return frame(HEADERS, END_HEADERS | END_STREAM, stream, block) + self.reset(stream)
        head = frame(HEADERS, END_HEADERS, stream, block)
        if self.is_upload:
            return head
        return head + self.data(stream, self.body) + self.end(stream) + self.reset(stream)

    def data(self, stream, content):
        if content and Quirk.TINY not in self.group.quirks:
            return frame(DATA, 0, stream, content)
        frames = bytearray(frame(DATA, 0, stream, b"\0") * len(content))
        frames[FRAME_HEAD_BYTES :: FRAME_HEAD_BYTES + 1] = content
        return bytes(frames)

    def end(self, stream):
        group = self.group
        if group.pace == Pace.STALLED:
            return b""
        if Quirk.TRAILERS in group.quirks:
            return frame(HEADERS, END_HEADERS | END_STREAM, stream, INDEXED_HEADER * group.repeats)
        if group.protocol == Protocol.GRPC and group.request == Request.WATCH:
            return b""
        return frame(DATA, END_STREAM, stream)

    def reset(self, stream):
        if Quirk.RESETS not in self.group.quirks:
            return b""
        return frame(RST_STREAM, 0, stream, struct.pack(">I", CANCEL))


class Session:
    """The state of one connection. `sessions` describes the interface."""

    def __init__(self, group, frames):
        self.group = group
        self.frames = frames
        self.next_stream = 1
        self.unparsed = bytearray()
        self.replies = b""
        self.initial_window = DEFAULT_WINDOW_BYTES
        # A client that never reads cannot learn the connection's window.
        never_reads = group.pace == Pace.NEVER_READS
        self.connection_window = WINDOW_BYTES_MAX if never_reads else DEFAULT_WINDOW_BYTES
        # The bytes that each unfinished upload has sent, and the sum of its window updates.
        self.offsets = {}
        self.granted = {}

        window = 0 if Quirk.ZERO_WINDOW in group.quirks else WINDOW_BYTES_MAX
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, window))
        increment = struct.pack(">I", WINDOW_BYTES_MAX - DEFAULT_WINDOW_BYTES)
        self.greeting = PREFACE + settings + frame(WINDOW_UPDATE, 0, 0, increment)

    def batch(self):
        streams = range(self.next_stream, self.next_stream + 2 * self.group.depth, 2)
        self.next_stream = streams.stop
        if self.frames.is_upload:
            self.offsets = dict.fromkeys(streams, 0)
            self.granted = dict.fromkeys(streams, 0)
        start = self.frames.start_all(streams)
        yield requests.with_distinct_names(start) if self.group.request == Request.LOGIN else start
        while self.offsets:
            is_blocked = True
            for stream in list(self.offsets):
                if frames := self.continue_upload(stream):
                    is_blocked = False
                    yield frames
            if is_blocked:
                yield b""

    def continue_upload(self, stream):
        """Returns an upload's next frames, unless it is reset or waits for a window update."""
        offset = self.offsets.get(stream)
        if offset is None:
            return b""
        stream_window = self.initial_window + self.granted[stream] - offset
        allowed_bytes = min(stream_window, self.connection_window, FRAME_BYTES_MAX)
        if allowed_bytes <= 0:
            return b""
        content = self.frames.body[offset : offset + allowed_bytes]
        self.offsets[stream] += len(content)
        self.connection_window -= len(content)
        frames = self.frames.data(stream, content)
        if self.offsets[stream] == len(self.frames.body):
            del self.offsets[stream]
            frames += self.frames.end(stream) + self.frames.reset(stream)
        return frames

    def receive(self, received):
        self.unparsed += received
        while len(self.unparsed) >= FRAME_HEAD_BYTES:
            length_and_kind, flags, stream = struct.unpack_from(">IBI", self.unparsed)
            length, kind = divmod(length_and_kind, 256)
            end = FRAME_HEAD_BYTES + length
            if len(self.unparsed) < end:
                return
            self.handle(kind, flags, stream, self.unparsed[FRAME_HEAD_BYTES:end])
            del self.unparsed[:end]

    def handle(self, kind, flags, stream, payload):
        if kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            self.initial_window = settings.get(INITIAL_WINDOW_SIZE, self.initial_window)
            self.replies += frame(SETTINGS, ACK, 0)
        elif kind == PING and not flags & ACK:
            self.replies += frame(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE and stream == 0:
            self.connection_window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream in self.granted:
            self.granted[stream] += int.from_bytes(payload, "big")
        elif kind == RST_STREAM:
            self.offsets.pop(stream, None)

    def take_replies(self):
        replies, self.replies = self.replies, b""
        return replies
