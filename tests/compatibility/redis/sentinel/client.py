"""The redis-py client of tests/compatibility/redis/failover."""

import os
import sys
import time

import redis

options = {}
if password := os.environ.get("PASSWORD"):
    options = {"password": password, "ssl": True, "ssl_ca_certs": "ca.crt"}
sentinel = redis.Sentinel([(host, 6379) for host in ("kv1", "kv2", "kv3")], sentinel_kwargs=options, **options)
client = sentinel.master_for("mymaster")
while True:
    started = time.time_ns() // 10**6
    try:
        value = client.incr("app/redis-py")
        print(started, time.time_ns() // 10**6, value, flush=True)
    except redis.RedisError as error:
        print(repr(error), file=sys.stderr)
    time.sleep(0.05)
