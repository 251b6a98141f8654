// The ioredis client of tests/compatibility/redis/failover.
const { readFileSync } = require("node:fs");
const { setTimeout } = require("node:timers/promises");
const Redis = require("ioredis");

const password = process.env.PASSWORD;
const tls = password && { ca: readFileSync("ca.crt") };
const client = new Redis({
  name: "orders",
  sentinels: ["kv1", "kv2", "kv3"].map((host) => ({ host, port: 6379 })),
  ...(password && { password, sentinelPassword: password, tls, sentinelTLS: tls, enableTLSForSentinelMode: true }),
});
client.on("error", (error) => console.error(error.message));

(async () => {
  for (;;) {
    const started = Date.now();
    await client.incr("app/ioredis").then(
      (value) => console.log(`${started} ${Date.now()} ${value}`),
      (error) => console.error(error.message),
    );
    await setTimeout(50);
  }
})();
