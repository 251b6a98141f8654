// Lets the stories in tests/e2e/clients drive the client. Each line of the input is a request in
// JSON, and gets one line in reply.
'use strict';

const { createInterface } = require('node:readline');
const { Client, RaftkvError, Unavailable, toBuffer } = require('../src/index.js');

let kv, lock, copy;

const hex = (value) => toBuffer(value).toString('hex');

const operations = {
  async connect({ endpoints, ca, user, password, timeout_ms: timeoutMs }) {
    await kv?.close();
    lock = copy = undefined;
    kv = new Client({ endpoints, cacert: ca, user, password, timeoutMs: timeoutMs ?? undefined });
  },

  async get({ key }) {
    const entry = await kv.entry(key);
    return entry && { value: hex(entry.value), revision: entry.revision };
  },

  async put({ key, value, if_revision: revision, if_absent: isNew }) {
    const bytes = Buffer.from(value, 'hex');
    if (!isNew && revision === undefined) return kv.put(key, bytes);
    const written = await (isNew ? kv.create(key, bytes) : kv.compareAndSet(key, bytes, { revision }));
    if (written === null) throw new RaftkvError('the condition does not hold', 'condition');
    return written;
  },

  async delete({ key }) {
    await kv.delete(key);
  },

  async list({ prefix }) {
    return Object.fromEntries((await kv.list(prefix)).map(({ key, value }) => [key, hex(value)]));
  },

  incr: ({ key }) => kv.incr(key),

  async follow({ prefix }) {
    const copies = kv.follow(prefix);
    copy = (await copies.next()).value;
    const keepCopy = async () => {
      for await (copy of copies);
    };
    keepCopy().catch((error) => (copy = error));
  },

  followed() {
    if (copy instanceof Error) throw copy;
    return Object.fromEntries([...copy].map(([key, value]) => [key, hex(value)]));
  },

  async lock({ name, ttl_ms: ttlMs, wait_ms: waitMs }) {
    try {
      lock = await kv.lock(name, { ttlMs, waitMs });
      return lock.token;
    } catch (error) {
      if (error.code === 'locked') return null;
      throw error;
    }
  },

  held: () => lock?.isHeld() ?? false,

  unlock: () => lock.release(),
};

function kindOf(error) {
  if (error.outcome === 'unknown') return 'unknown';
  if (error instanceof Unavailable) return 'not_applied';
  return ['condition', 'not_found', 'unauthenticated', 'forbidden', 'tls'].includes(error.code) ? error.code : 'rejected';
}

async function main() {
  for await (const line of createInterface({ input: process.stdin })) {
    const request = JSON.parse(line);
    try {
      console.log(JSON.stringify({ ok: (await operations[request.op](request)) ?? null }));
    } catch (error) {
      if (!(error instanceof RaftkvError)) throw error;
      console.log(JSON.stringify({ error: kindOf(error), message: error.message }));
    }
  }
  await kv?.close();
}

main();
