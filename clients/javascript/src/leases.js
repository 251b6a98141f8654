// Leases that renew themselves, and the locks that build on them.
'use strict';

const { CALL_OPTIONS, checkDuration, checkNames } = require('./arguments.js');
const { ROUND_PAUSE_MS } = require('./call.js');
const { sleep } = require('./cluster.js');
const { RaftkvError, Unavailable, closed, hasCode } = require('./errors.js');
const { decodeEntry, decodeKey } = require('./operations.js');
const { stopwatch } = require('./stopwatch.js');
const { escape } = require('./text.js');

/** @import { Cluster } from './cluster.js' */
/** @import { CallOptions, Lock, LockOptions } from './index.js' */

const RENEWAL_TIMEOUT_MS_MAX = 10_000;
const POLL_MS_MAX = 5000;
// How long a cancelled wait takes at most to leave the lock's queue. It allows for one failover.
const CLEANUP_TIMEOUT_MS = 2000;

/**
 * Restarts the TTL of a lease. Returns false if the lease has ended.
 * @param {Cluster} cluster @param {number | string} id @param {CallOptions} options
 */
async function renew(cluster, id, options) {
  try {
    await cluster.call({ method: 'POST', path: `/v1/leases/${id}`, isUnlimited: true }, options);
    return true;
  } catch (error) {
    if (hasCode(error, 'not_found')) return false;
    throw error;
  }
}

/** @param {Cluster} cluster @param {number} ttlMs @param {CallOptions} options */
async function grant(cluster, ttlMs, options) {
  // The cluster starts its countdown before the response arrives, so ours must start earlier.
  const sent = stopwatch();
  const granted = await cluster.call({ method: 'POST', path: `/v1/leases?ttl=${ttlMs}ms`, isWrite: true }, options);
  if (cluster.isClosing) throw closed();
  return new Lease(cluster, granted.json().lease, ttlMs, sent);
}

class Lease {
  #cluster;
  #ttlMs;
  #renewed;
  #end = new AbortController();
  #isRevoked = false;
  /** A lock that has counted as lost must stay lost, because its holder has stopped working. */
  #endsWhenOverdue = false;
  signal = this.#end.signal;

  /** @param {Cluster} cluster @param {number} id @param {number} ttlMs @param {() => number} renewed */
  constructor(cluster, id, ttlMs, renewed) {
    this.id = id;
    this.#cluster = cluster;
    this.#ttlMs = ttlMs;
    this.#renewed = renewed;
    this.ended = cluster.run(this.signal, (signal) => this.#keepAlive(signal)).catch((error) => this.#end.abort(error));
  }

  isValid() {
    return !this.signal.aborted && this.#leftMs() > 0;
  }

  /** @param {CallOptions} options */
  async revoke(options = {}) {
    this.#cluster.timeoutMs(checkNames(options, CALL_OPTIONS));
    this.#isRevoked = true;
    this.#end.abort(new RaftkvError(`lease ${this.id} is revoked`, 'not_found'));
    try {
      await this.#sendRevocation(options);
    } catch (error) {
      if (error instanceof Unavailable || options.signal?.aborted) {
        this.#cluster.run(undefined, (signal) => this.#keepRevoking(signal)).catch((cause) => this.#warn(cause));
      }
      throw error;
    }
  }

  /**
   * Revokes the lease without hiding the result of the work that it has covered.
   * @param {number} [timeoutMs]
   */
  async leave(timeoutMs) {
    if (this.#isRevoked) return;
    await this.revoke({ timeoutMs }).catch((error) => {
      if (!(error instanceof Unavailable)) this.#warn(error);
    });
  }

  /** Makes the lease end when its lock is lost. @param {string} key @param {number} token */
  holdLock(key, token) {
    this.#endsWhenOverdue = true;
    this.#cluster.run(this.signal, (signal) => this.#checkKey(key, token, signal)).catch((error) => this.#end.abort(error));
  }

  [Symbol.asyncDispose]() {
    return this.leave();
  }

  #leftMs() {
    return this.#ttlMs * 0.75 - this.#renewed();
  }

  /** Rejects with the reason for which the lease has ended. @param {AbortSignal} signal */
  async #keepAlive(signal) {
    for (;;) {
      await sleep(this.#ttlMs / 4 - this.#renewed(), signal);
      const [sent, leftMs] = [stopwatch(), this.#leftMs()];
      if (this.#endsWhenOverdue && leftMs <= 0) {
        throw new Unavailable(`no member has renewed lease ${this.id} in time`, 'unavailable');
      }
      const timeoutMs = Math.min(leftMs > 0 ? leftMs : this.#ttlMs / 2, RENEWAL_TIMEOUT_MS_MAX);
      try {
        const exists = await renew(this.#cluster, this.id, { timeoutMs, signal });
        if (!exists) throw new RaftkvError(`lease ${this.id} has expired or was revoked`, 'not_found');
        if (!this.#endsWhenOverdue || this.#leftMs() > 0) this.#renewed = sent;
      } catch (error) {
        if (!(error instanceof Unavailable)) throw error;
      }
    }
  }

  /**
   * Rejects once the key of a lock is deleted. That releases the lock but keeps the lease, so the
   * renewals would not notice. This runs beside them, so that a slow read delays none.
   * @param {string} key @param {number} token @param {AbortSignal} signal
   */
  async #checkKey(key, token, signal) {
    const periodMs = this.#ttlMs / 4;
    const read = { method: 'GET', path: `/v1/kv?key=${escape(key)}`, isUnlimited: true, quietMs: Math.min(periodMs, POLL_MS_MAX) };
    for (;;) {
      await sleep(periodMs, signal);
      try {
        const [entry] = (await this.#cluster.call(read, { signal })).json().kvs;
        if (!entry || decodeEntry(entry).createRevision !== token) break;
      } catch (error) {
        // A failed read says nothing about the key, and the renewals notice an outage.
        if (!(error instanceof RaftkvError)) throw error;
      }
    }
    throw new RaftkvError(`the lock's key "${key}" was deleted`, 'not_found');
  }

  /** @param {CallOptions} options */
  async #sendRevocation(options) {
    try {
      await this.#cluster.call({ method: 'DELETE', path: `/v1/leases/${this.id}`, isWrite: true, isUnlimited: true }, options);
    } catch (error) {
      if (!hasCode(error, 'not_found')) throw error;
    }
  }

  /**
   * A lease does not expire during an outage, so its lock would stay taken long after it.
   * @param {AbortSignal} signal
   */
  async #keepRevoking(signal) {
    for (;;) {
      try {
        return await this.#sendRevocation({ signal });
      } catch (error) {
        if (!(error instanceof Unavailable)) throw error;
      }
    }
  }

  /** @param {Error} error */
  #warn(error) {
    process.emitWarning(`lease ${this.id} is left to expire: ${error.message}`, 'RaftkvWarning');
  }
}

/**
 * Each acquisition has its own lease, and ends by revoking it. Otherwise a request that a hung
 * member reads late could take the lock again.
 * @param {Cluster} cluster @param {string} name @param {LockOptions} options @param {AbortSignal} signal
 * @returns {Promise<Lock>}
 */
async function acquire(cluster, name, { ttlMs = 15_000, waitMs = Infinity, value = '', timeoutMs }, signal) {
  const wholeTtlMs = checkDuration('ttlMs', ttlMs);
  const deadline = performance.now() + (waitMs === 0 || waitMs === Infinity ? waitMs : checkDuration('waitMs', waitMs));
  const path = `/v1/locks/${escape(name)}?value=${escape(value)}`;
  /** @type {Lease | undefined} */
  let lease;
  for (;;) {
    try {
      if (!lease || lease.signal.aborted) lease = await grant(cluster, wholeTtlMs, { timeoutMs, signal });
      const quietMs = Math.ceil(Math.min(Math.max(deadline - performance.now(), 0), POLL_MS_MAX));
      const wait = quietMs > 0 ? `&wait=${quietMs}ms` : '';
      const poll = { method: 'POST', path: `${path}&lease=${lease.id}${wait}`, isUnlimited: true, quietMs };
      const held = (await cluster.call(poll, { timeoutMs, signal })).json();
      const key = decodeKey(held);
      if (key.slice(0, key.lastIndexOf('/')) !== name) {
        throw new RaftkvError(`a proxy has changed the name of the lock "${name}"; avoid empty parts and dots in it`);
      }
      if (lease.isValid()) return lockOf(lease, key, held.token);
      await sleep(ROUND_PAUSE_MS, signal);
      throw new Unavailable(`no member has renewed the lease of the lock "${name}" in time`, 'unavailable');
    } catch (error) {
      // After "locked", the lease keeps its place in the queue. It can expire while this process is paused.
      const hasExpired = lease !== undefined && hasCode(error, 'not_found');
      const mayRetry = hasExpired || hasCode(error, 'locked') || error instanceof Unavailable;
      const givesUp = !mayRetry || signal.aborted || performance.now() >= deadline;
      if (givesUp || hasExpired) await lease?.leave(CLEANUP_TIMEOUT_MS);
      if (!givesUp) continue;
      throw hasCode(error, 'locked') ? new RaftkvError(`another client holds the lock "${name}"`, 'locked', 409) : error;
    }
  }
}

/** @param {Lease} lease @param {string} key @param {number} token @returns {Lock} */
function lockOf(lease, key, token) {
  lease.holdLock(key, token);
  return {
    token,
    guard: { key, createRevision: token },
    signal: lease.signal,
    isHeld: () => lease.isValid(),
    release: (options) => lease.revoke(options),
    [Symbol.asyncDispose]: () => lease.leave(),
  };
}

module.exports = { acquire, grant, renew };
