"""Writes a new key through the Service ten times per second, until it gets SIGTERM.

Each write has its own connection and thread, so that one request to a pod that has just stopped
does not count as a pause of the cluster. The program prints each acknowledged key with its value,
and finally the longest time without an acknowledged write on stderr, in seconds.

usage: kubernetes_client.py URL PREFIX [CA_FILE CERTIFICATE_FILE]
"""

import http.client
import itertools
import signal
import ssl
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

INTERVAL_SECONDS = 0.1
TIMEOUT_SECONDS = 2


def main(url, prefix, ca_file=None, certificate_file=None):
    tls = ssl.create_default_context(cafile=ca_file)
    if certificate_file:
        tls.load_cert_chain(certificate_file)
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    times = []

    def write(key):
        request = urllib.request.Request(f"{url}/{key}", key.encode(), method="PUT")
        try:
            urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS, context=tls).close()
        except (OSError, http.client.HTTPException):
            return
        times.append(time.monotonic())
        sys.stdout.write(f"{key}\t{key}\n")
        sys.stdout.flush()

    with ThreadPoolExecutor(max_workers=32) as pool:
        for number in itertools.count():
            pool.submit(write, f"{prefix}{number}")
            if stop.wait(INTERVAL_SECONDS):
                break
    times = sorted([*times, time.monotonic()])
    print(f"{max(later - earlier for earlier, later in zip(times, times[1:])):.2f}", file=sys.stderr)


main(*sys.argv[1:])
