#!/usr/bin/env node
// Leader election: of all copies of this program, only one works at a time.
//
// Usage: leader_election.js NAME
//
// It needs raftkv.js beside it. docs/recipes.md explains the steps. To use this file, replace `work`.

const { setTimeout: sleep } = require('node:timers/promises');
const { Client, Lease, RequestError, Unavailable } = require('./raftkv.js');

const LOCK = 'leaders/report';
// A leader that crashes is replaced after about this time.
const TTL_MS = 15_000;

let isStopping = false;

/** Does one short step of the job, once per second. Returns false if the lock turns out to be lost. */
async function work(client, lock, name) {
  const holdsLock = { key: lock.key, create_revision: lock.token };
  const report = { key: 'report', value: `by ${name} with token ${lock.token}` };
  // Each put adds to the history, even if the value stays the same.
  const putIfChanged = { txn: { if: [report], else: [{ put: report }] } };
  // A single attempt lets the caller check its deadline.
  const result = await client.txn({ if: [holdsLock], then: [putIfChanged] }, { timeoutMs: TTL_MS / 5, retryMs: 0 });
  return result.succeeded;
}

async function lead(lease, lock, name) {
  console.log(`${name} leads with token ${lock.token}`);
  while (lease.isValid() && !isStopping) {
    if ((await work(lease.client, lock, name).catch(ignoreUnavailable)) === false) break;
    await sleep(1000);
  }
  console.log(`${name} no longer leads`);
}

function ignoreUnavailable(error) {
  if (!(error instanceof Unavailable)) throw error;
}

async function main(name) {
  const client = new Client();
  // The lease that is not leading. A leader first finishes its step.
  let waiting;
  for (const signal of ['SIGINT', 'SIGTERM']) {
    process.once(signal, () => {
      isStopping = true;
      waiting?.revoke(TTL_MS).catch(ignoreUnavailable);
    });
  }
  while (!isStopping) {
    const lease = (waiting = await Lease.grant(client, TTL_MS).catch(ignoreUnavailable));
    if (!lease) continue;
    try {
      console.log(`${name} waits for the lock ${LOCK}`);
      const lock = !isStopping && (await lease.lock(LOCK, name));
      waiting = null;
      if (lock) await lead(lease, lock, name);
    } finally {
      // The next leader does not have to wait for the TTL, which does not run during an outage.
      await lease.revoke(isStopping ? TTL_MS : Infinity);
    }
  }
}

if (process.argv.length !== 3) {
  console.error('usage: leader_election.js NAME, with the members in RAFTKV_ENDPOINTS');
  process.exit(2);
}
main(process.argv[2]).catch((error) => {
  console.error(error instanceof RequestError ? error.message : error);
  process.exit(1);
});
