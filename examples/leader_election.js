#!/usr/bin/env node
// Leader election over HTTP: of all copies of this program, only one works at a time.
//
// Usage: leader_election.js NAME [URL...]
//
// docs/leader-election.md explains the steps. To use this file, replace `work`.

const { setTimeout: sleep } = require('node:timers/promises');

const LOCK = 'leaders/report';
// A leader that crashes is replaced after about this time.
const TTL_MS = 15_000;
// These leave time to try several members before the lease expires.
const RENEWAL_MS = TTL_MS / 5;
const TIMEOUT_MS = TTL_MS / 5;
const RETRY_MS = 200;

let isStopping = false;

/** Sends requests to one member until that fails, and then to the next. */
class Cluster {
  current = 0;
  headers = {};

  constructor(urls) {
    this.urls = urls.map((url) => url.replace(/\/$/, ''));
    const { RAFTKV_USER: user, RAFTKV_PASSWORD: password } = process.env;
    if (user) this.headers.Authorization = `Basic ${Buffer.from(`${user}:${password}`).toString('base64')}`;
  }

  /**
   * Makes one attempt, and returns the status and the JSON of the response. Returns null if there
   * is no usable response. The request may then have been applied, or may still be.
   */
  async request(method, path, { body, expect = [200] } = {}) {
    const member = this.current;
    const url = `${this.urls[member]}/v1/${path}`;
    const { status, text } = await this.send(method, url, body).catch((error) => ({ text: error.cause ?? error }));
    if (expect.includes(status)) return { status, json: JSON.parse(text || 'null') };
    if (status && status < 500 && ![408, 429].includes(status)) throw new Error(`${method} ${url}: ${status} ${text}`);
    console.error(`${method} ${url}: ${text}`);
    this.current = (member + 1) % this.urls.length;
    await sleep(RETRY_MS);
    return null;
  }

  async send(method, url, body) {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(url, { method, headers: this.headers, body: JSON.stringify(body), signal });
    return { status: response.status, text: await response.text() };
  }
}

/** A lease that renews itself in the background. */
class Lease {
  hasEnded = false;

  constructor(cluster) {
    this.cluster = cluster;
  }

  /** Returns a new lease, or null if the member is unavailable. */
  static async grant(cluster) {
    const lease = new Lease(cluster);
    const granted = await lease.extend(`leases?ttl=${TTL_MS}ms`, [201]);
    if (!granted) return null;
    lease.id = granted.json.lease;
    // If the renewals fail for good, the deadline ends the leadership.
    lease.keepAlive().catch(console.error);
    return lease;
  }

  isValid() {
    return !this.hasEnded && performance.now() < this.deadline;
  }

  /** Sends a grant or a renewal. */
  async extend(path, expect) {
    // The cluster starts its countdown before the response arrives, so ours must start earlier.
    const sentAt = performance.now();
    const response = await this.cluster.request('POST', path, { expect });
    if (response?.status === 404) this.hasEnded = true;
    else if (response) this.deadline = sentAt + response.json.ttl_ms;
    return response;
  }

  async keepAlive() {
    while (this.isValid()) {
      const response = await this.extend(`leases/${this.id}`, [200, 404]);
      if (response) await sleep(RENEWAL_MS, null, { ref: false });
    }
  }

  /** Releases the lock. Returns false if no member responds. */
  async revoke() {
    this.hasEnded = true;
    for (let attempt = 0; attempt < this.cluster.urls.length; attempt++) {
      if (await this.cluster.request('DELETE', `leases/${this.id}`, { expect: [204, 404] })) return true;
    }
    return false;
  }
}

/** Waits for the lock and returns it. Returns null if the lease ends first. */
async function campaign(cluster, lease, name) {
  console.log(`${name} waits for the lock ${LOCK}`);
  const query = new URLSearchParams({ lease: lease.id, value: name, wait: `${Math.round(TIMEOUT_MS / 2)}ms` });
  while (lease.isValid() && !isStopping) {
    const response = await cluster.request('POST', `locks/${LOCK}?${query}`, { expect: [200, 404, 409] });
    if (response?.status === 200) return response.json;
    if (response?.status === 404) break;
    // After a 409, the lease keeps its place in the queue.
  }
  return null;
}

/** Does one short step of the job, once per second. Returns false if the lock turns out to be lost. */
async function work(cluster, lock, name) {
  const holdsLock = { key: lock.key, create_revision: lock.token };
  const report = { key: 'report', value: `by ${name} with token ${lock.token}` };
  // Each put adds to the history, even if the value stays the same.
  const putIfChanged = { txn: { if: [report], else: [{ put: report }] } };
  const response = await cluster.request('POST', 'txn', { body: { if: [holdsLock], then: [putIfChanged] } });
  return response?.json.succeeded;
}

async function lead(cluster, lease, lock, name) {
  console.log(`${name} leads with token ${lock.token}`);
  while (lease.isValid() && !isStopping) {
    if ((await work(cluster, lock, name)) === false) break;
    await sleep(1000);
  }
  console.log(`${name} no longer leads`);
}

async function main(name, urls) {
  const cluster = new Cluster(urls.length > 0 ? urls : ['http://127.0.0.1:9121']);
  while (!isStopping) {
    const lease = await Lease.grant(cluster);
    if (!lease) continue;
    let isRevoked;
    try {
      const lock = await campaign(cluster, lease, name);
      if (lock && lease.isValid() && !isStopping) await lead(cluster, lease, lock, name);
    } finally {
      isRevoked = await lease.revoke();
    }
    // A lease does not expire during an outage, so it would delay the next election.
    while (!isRevoked && !isStopping) isRevoked = await lease.revoke();
  }
}

module.exports = { Cluster, Lease, campaign };

if (require.main === module) {
  const [name, ...urls] = process.argv.slice(2);
  const isUrl = (text) => /^https?:\/\/[^,]+$/.test(text);
  if (!name || isUrl(name) || !urls.every(isUrl)) {
    console.error('usage: leader_election.js NAME [http://HOST:PORT ...]');
    process.exit(2);
  }
  // Stopping runs the `finally` above, so the next leader does not have to wait for the TTL.
  for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => (isStopping = true));
  main(name, urls);
}
