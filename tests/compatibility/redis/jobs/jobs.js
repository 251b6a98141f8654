// Jobs of Node.js libraries. tests/compatibility/redis/libraries runs them.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { setTimeout: pause } = require("node:timers/promises");
const Redis = require("ioredis");
const { createClient, createSentinel } = require("redis");

const port = Number(process.env.REDIS_PORT);
const url = `redis://127.0.0.1:${port}`;
const sentinels = [{ host: "127.0.0.1", port: Number(process.env.SENTINEL_PORT) }];
const clients = Array.from({ length: 6 }, () => new Redis(port, "127.0.0.1"));
const [redis] = clients;
const jobs = [];
const job = (library, subject, run) => jobs.push({ library, subject, run });

// Calls `run` ten times on each of six connections. Returns the results.
async function concurrently(run) {
  const results = [];
  await Promise.all(clients.map(async (client) => {
    for (let i = 0; i < 10; i++) results.push(await run(client));
  }));
  return results;
}

// Checks that something with a TTL of 1 s disappears, and not early.
async function expires(create, isGone) {
  const started = performance.now();
  await create();
  while (!(await isGone())) {
    assert(performance.now() < started + 20_000, "still there after 20 s");
    await pause(20);
  }
  assert(performance.now() > started + 990, "gone early");
}

// Checks that 60 callers hold a lock one at a time. `acquire` returns an object with `release`.
async function excludes(acquire) {
  let holders = 0;
  await redis.set("guarded", 0);
  await concurrently(async (client) => {
    const lock = await acquire(client);
    assert.equal(++holders, 1);
    await client.set("guarded", Number(await client.get("guarded")) + 1);
    holders--;
    await lock.release();
  });
  assert.equal(await redis.get("guarded"), "60");
}

job("connect-redis", "sessions", async () => {
  const store = new (require("connect-redis").RedisStore)({ client: await createClient({ url }).connect(), ttl: 1 });
  const session = { cookie: { expires: new Date(Date.now() + 60_000).toISOString() }, user: "ann" };
  await store.set("ann", session);
  await store.touch("ann", session);
  assert.deepEqual([await store.get("ann"), await store.ids()], [session, ["ann"]]);
  await expires(() => store.set("bob", { cookie: {} }), async () => !(await store.get("bob")));
  await store.destroy("ann");
  assert.equal(await store.length(), 0);
});

job("@keyv/redis", "cache", async () => {
  const keyv = require("@keyv/redis").createKeyv(url, { namespace: "keyv", throwOnErrors: true });
  await keyv.setMany([{ key: "a", value: { n: 1 } }, { key: "b", value: 2 }]);
  assert.deepEqual(await keyv.get(["a", "b", "c"]), [{ n: 1 }, 2, undefined]);
  await expires(() => keyv.set("short", 1, 1000), async () => (await redis.keys("keyv*short")).length === 0);
  await keyv.clear();
  assert.equal(await keyv.has("a"), false);
});

for (const library of ["redlock", "redlock5"]) {
  job(library, "lock", async () => {
    const Redlock = require(library).default ?? require(library);
    const redlock = (client, retryCount) => new Redlock([client], { retryCount, retryDelay: 20, retryJitter: 10 });
    const acquire = (client, ttl) => redlock(client, 1000).acquire([library], ttl);
    await excludes(async (client) => {
      const lock = await acquire(client, 30_000);
      return { release: () => redlock(client, 0).release(lock) };
    });
    let old, current;
    await expires(async () => (old = await acquire(redis, 1000)), async () => (current = await acquire(redis, 30_000)));
    await assert.rejects(redlock(redis, 0).release(old));
    await current.extend(100_000);
    assert((await redis.ttl(library)) > 30);
  });
}

job("redis-semaphore", "Mutex", async () => {
  const { Mutex } = require("redis-semaphore");
  await excludes(async (client) => {
    const mutex = new Mutex(client, "mutex", { acquireTimeout: 60_000, lockTimeout: 30_000 });
    await mutex.acquire();
    return mutex;
  });
});

job("rate-limiter-flexible", "rate limit", async () => {
  const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
  const allows = (storeClient, key, points, duration) =>
    new RateLimiterRedis({ storeClient, points, duration }).consume(key).then(() => true, (rejection) => {
      if (rejection instanceof RateLimiterRes) return false;
      throw rejection;
    });
  assert.equal((await concurrently((client) => allows(client, "long", 25, 3600))).filter(Boolean).length, 25);
  await expires(() => allows(redis, "short", 1, 1), () => allows(redis, "short", 1, 1));
});

job("rate-limit-redis", "rate limit", async () => {
  const store = new (require("rate-limit-redis").RedisStore)({ sendCommand: (...command) => redis.call(...command) });
  await store.init({ windowMs: 3_600_000 });
  const hits = await concurrently(async () => (await store.increment("ann")).totalHits);
  assert.deepEqual(hits.sort((a, b) => a - b), Array.from({ length: 60 }, (_, i) => i + 1));
});

job("ioredis", "Sentinel and database 3", async () => {
  await new Redis({ sentinels, name: "mymaster", db: 3 }).set("ioredis", "found");
  assert.equal(await new Redis(`${url}/3`).get("ioredis"), "found");
  assert.equal(await redis.get("ioredis"), null);
});

job("redis", "Sentinel (node-redis)", async () => {
  const sentinel = await createSentinel({ name: "mymaster", sentinelRootNodes: sentinels }).connect();
  await sentinel.set("node-redis", "found");
  assert.equal(await redis.get("node-redis"), "found");
});

(async () => {
  for (const { library, subject, run } of jobs) {
    const { name, version } = JSON.parse(readFileSync(`${process.env.NODE_PATH}/${library}/package.json`));
    const result = await run().then(() => "ok", (error) => {
      console.error(error);
      process.exitCode = 1;
      return "FAILED";
    });
    console.log(`${name} ${version}, ${subject}: ${result}`);
  }
  process.exit();
})();
