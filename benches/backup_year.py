#!/usr/bin/env python3
"""Measures a member whose backup target has a year of files: its memory, the time until a new leader
archives a write, and the time of a restore. It needs Linux.

  cargo build --release && benches/backup_year.py target/release/raftkv --days 365

A stand-in for S3 stores what the member writes, and makes up the earlier names: an archive file
every 5 s and a backup every hour. They all have log index 1, so a check lists them twice, as it does
after a clock step.
"""

import argparse
import bisect
import json
import math
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit
from urllib.request import ProxyHandler, Request, build_opener

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))

from support.members import HOST, Failed, Member, free_ports  # noqa: E402

PAGE_KEYS = 1000
FILES_PER_HOUR = 721
TARGET = "s3://bucket/"


class OldFiles:
    """A sorted sequence of names, which takes no memory."""

    def __init__(self, cluster_id, days):
        self.cluster_id = cluster_id
        self.hours = 24 * days
        self.start = (int(time.time()) // 3600 - self.hours) * 3600

    def __len__(self):
        return self.hours * FILES_PER_HOUR

    def __getitem__(self, position):
        hour, nth = divmod(position, FILES_PER_HOUR)
        state = hour * 720 + nth
        written = time.strftime("%Y%m%dT%H%M%S", time.gmtime(self.start + 5 * state - (nth > 0)))
        end = f"{state - 1:016x}-{state:016x}-s500-c{0:032x}.archive" if nth else f"{state:016x}.backup"
        start = f"raftkv-{self.cluster_id}-"
        return f"{start}{written[:11]}Z/{start}{written}.000Z-i1-r1-{end}"


class S3(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    objects, uploads, old_files = {}, {}, []

    def handle_request(self):
        url = urlsplit(self.path)
        key = unquote(url.path).removeprefix("/bucket").lstrip("/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        status, content = self.execute(key, query, body)
        self.send_response(status)
        self.send_header("content-length", len(content))
        self.send_header("etag", "tag")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = handle_request

    def execute(self, key, query, body):
        if "list-type" in query:
            return 200, self.page(query.get("continuation-token") or query.get("start-after", ""))
        if self.command in ("GET", "HEAD"):
            return (200, self.objects[key]) if key in self.objects else (404, b"<Error><Code>NoSuchKey</Code></Error>")
        if self.command == "DELETE":
            self.objects.pop(key, None)
        elif "uploads" in query:
            self.uploads[key] = []
        elif "partNumber" in query:
            self.uploads[key].append(body)
        else:
            self.objects[key] = b"".join(self.uploads.pop(key)) if "uploadId" in query else body
        return 200, b"<Result><UploadId>upload</UploadId><ETag>tag</ETag></Result>"

    def page(self, after):
        first = bisect.bisect_right(self.old_files, after)
        old = [(self.old_files[at], 500) for at in range(first, min(first + PAGE_KEYS, len(self.old_files)))]
        own = [(key, len(content)) for key, content in self.objects.copy().items() if key > after]
        page = sorted(old + own)[:PAGE_KEYS]
        modified = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
        xml = "".join(f"<Contents><Key>{key}</Key><Size>{size}</Size>{modified}</Contents>" for key, size in page)
        if len(page) == PAGE_KEYS:
            xml += f"<NextContinuationToken>{page[-1][0]}</NextContinuationToken>"
        return f"<ListBucketResult>{xml}</ListBucketResult>".encode()

    def log_message(self, *_):
        pass


class ArchivingMember(Member):
    """A single member that writes its backups to `TARGET`."""

    def __init__(self, program, directory, environment):
        port, peer_port = free_ports(2)
        self.url = f"http://{HOST}:{port}"
        command = [program, "--id", "1", "--cluster", f"http://{HOST}:{peer_port}", "--port", str(port),
                   "--data-dir", f"{directory}/data", "--memory-bytes", "256MiB",
                   "--backup-to", TARGET, "--backup-retention", "3660d"]
        super().__init__("the member", port, command, Path(directory, "member.log"), environment)

    def wait(self, condition):
        """Returns the status once its field `backup` meets a condition."""

        def poll():
            status = json.loads(self.request("/status")[1])
            return status if status.get("backup") and condition(status["backup"]) else None

        # No deadline fits, because the time of a check grows with --days.
        return self.wait_for("the backup status changes", poll, seconds=math.inf, pause=0.1)

    def put_archived(self, key, value):
        response = build_opener(ProxyHandler({})).open(Request(f"{self.url}/v1/kv/{key}", value, method="PUT"))
        revision = int(response.headers["X-Raft-Revision"])
        return self.wait(lambda backup: backup["newest"]["revision"] >= revision)

    def usage(self):
        peak_mib = self.memory_bytes("VmHWM") >> 20
        return f"{self.cpu_seconds():.0f} CPU seconds, at most {peak_mib} MiB resident"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the raftkv binary")
    parser.add_argument("--days", type=int, default=365, help="0 is the control [default: %(default)s]")
    options = parser.parse_args()
    server = ThreadingHTTPServer(("127.0.0.1", 0), S3)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    environment = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
                   "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}

    with tempfile.TemporaryDirectory() as directory:
        member = ArchivingMember(options.program, directory, environment)
        with member:
            member.wait_ready()
            member.wait(lambda backup: backup["checked"])
            status = member.put_archived("key", b"old")
        S3.old_files = OldFiles(status["cluster_id"], options.days)
        print(f"{len(S3.old_files):,} older files")

        started = time.monotonic()
        restarted_at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime()) + f".{int(time.time() % 1 * 1000):03}Z"
        with member:
            member.wait(lambda backup: backup["last"])
            member.put_archived("key", b"new")
            print(f"from the restart to an archived write: {time.monotonic() - started:.1f} s")

            began = time.monotonic()
            restore = [options.program, "restore", TARGET, "--data-dir", f"{directory}/restored"]
            subprocess.run(restore, env=environment, check=True, capture_output=True)
            print(f"restore of the newest moment: {time.monotonic() - began:.2f} s", flush=True)

            member.wait(lambda backup: backup["checked"] > restarted_at)
            print(f"check of all files: {time.monotonic() - started:.0f} s, {member.usage()}")


if __name__ == "__main__":
    try:
        main()
    except Failed as failure:
        sys.exit(str(failure))
