// The node-redis client of tests/compatibility/redis/failover.
const { readFileSync } = require("node:fs");
const { setTimeout } = require("node:timers/promises");
const { createSentinel } = require("redis");

const password = process.env.PASSWORD;
const options = password ? { password, socket: { tls: true, ca: readFileSync("ca.crt") } } : {};
const client = createSentinel({
  name: "orders",
  sentinelRootNodes: ["kv1", "kv2", "kv3"].map((host) => ({ host, port: 6379 })),
  nodeClientOptions: options,
  sentinelClientOptions: options,
});
client.on("error", (error) => console.error(String(error)));

(async () => {
  await client.connect();
  for (;;) {
    const started = Date.now();
    await client.incr("app/node-redis").then(
      (value) => console.log(`${started} ${Date.now()} ${value}`),
      (error) => console.error(error.message),
    );
    await setTimeout(50);
  }
})();
