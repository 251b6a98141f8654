#!/usr/bin/env node
// Leader election: of all copies of this program, only one works at a time.
//
// Usage: leader_election.js NAME
//
// docs/recipes.md explains the steps. To use this file, install the package in clients/javascript,
// require it as 'raftkv', and replace `work`.

const { setTimeout: sleep } = require('node:timers/promises');
const { Client, RaftkvError, Unavailable } = require('../clients/javascript');

const LOCK = 'leaders/report';

/** Does one short step of the job, once per second. Returns false if the lock turns out to be lost. */
async function work(kv, lock, name) {
  const report = `by ${name} with token ${lock.token}`;
  // Each put adds to the history, even if the value stays the same.
  const writes = (await kv.get('report', { timeoutMs: 3000 })) === report ? [] : [{ put: 'report', value: report }];
  return (await kv.txn({ when: [lock.guard], then: writes }, { timeoutMs: 3000 })).succeeded;
}

async function lead(kv, lock, name, signal) {
  console.log(`${name} leads with token ${lock.token}`);
  while (lock.isHeld() && !signal.aborted) {
    if ((await work(kv, lock, name).catch(ignoreUnavailable)) === false) break;
    await sleep(1000);
  }
  console.log(`${name} no longer leads`);
}

function ignoreUnavailable(error) {
  if (!(error instanceof Unavailable)) throw error;
}

async function main(name, signal) {
  const kv = new Client();
  try {
    while (!signal.aborted) {
      console.log(`${name} waits for the lock ${LOCK}`);
      const lock = await kv.lock(LOCK, { value: name, signal });
      // After the release, the next leader does not have to wait for the TTL.
      await lead(kv, lock, name, signal).finally(() => lock.release().catch(ignoreUnavailable));
    }
  } finally {
    await kv.close();
  }
}

if (process.argv.length !== 3) {
  console.error('usage: leader_election.js NAME, with the members in RAFTKV_ENDPOINTS');
  process.exit(2);
}
const stop = new AbortController();
for (const name of ['SIGINT', 'SIGTERM']) process.once(name, () => stop.abort());
main(process.argv[2], stop.signal).catch((error) => {
  if (error === stop.signal.reason) return;
  console.error(error instanceof RaftkvError ? error.message : error);
  process.exitCode = 1;
});
