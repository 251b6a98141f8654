'use strict';

const { setTimeout } = require('node:timers/promises');
const { DELAY_MS_MAX, checkDuration } = require('./arguments.js');
const { Call } = require('./call.js');
const { closed } = require('./errors.js');
const { Member } = require('./http.js');
const { Members } = require('./members.js');
const { onAbort } = require('./signals.js');

/** @import { Request } from './http.js' */
/** @import { CallOptions } from './index.js' */

/** The connections, the calls and the long jobs of one client. */
class Cluster {
  #settings;
  /** @type {Set<Call>} */
  #calls = new Set();
  /** @type {Map<AbortController, Promise<unknown>>} */
  #jobs = new Map();
  #isClosed = false;
  /** Whether `close` has been called. Jobs may still make calls to clean up. */
  isClosing = false;

  /** @param {import('./settings.js').Settings} settings */
  constructor(settings) {
    this.#settings = settings;
    this.members = new Members(settings.urls.map((url) => new Member(url, settings.tls)));
  }

  /** @param {CallOptions} options */
  timeoutMs({ timeoutMs = this.#settings.timeoutMs }) {
    return Math.min(checkDuration('timeoutMs', timeoutMs), DELAY_MS_MAX / 2);
  }

  /**
   * Returns the attempt that has succeeded. A write applies at most once.
   * @param {Request} request @param {CallOptions} options
   */
  async call(request, options) {
    const { signal } = options;
    signal?.throwIfAborted();
    if (this.#isClosed) throw closed();
    const call = new Call(this.members, request, this.#settings.headers, this.timeoutMs(options));
    const unregister = onAbort(signal, () => call.cancel(signal?.reason));
    this.#calls.add(call);
    try {
      return await call.run();
    } finally {
      this.#calls.delete(call);
      unregister();
    }
  }

  /**
   * Runs a job whose signal aborts with `outer`, and when the client is closed.
   * @template T
   * @param {AbortSignal | undefined} outer @param {(signal: AbortSignal) => Promise<T>} job
   */
  async run(outer, job) {
    outer?.throwIfAborted();
    if (this.isClosing) throw closed();
    const controller = new AbortController();
    const unregister = onAbort(outer, () => controller.abort(outer?.reason));
    try {
      const result = job(controller.signal);
      this.#jobs.set(controller, result);
      return await result;
    } finally {
      this.#jobs.delete(controller);
      unregister();
    }
  }

  async close() {
    this.isClosing = true;
    for (const controller of this.#jobs.keys()) controller.abort(closed());
    await Promise.allSettled(this.#jobs.values());
    this.#isClosed = true;
    for (const call of this.#calls) call.fail(closed());
    for (const { agent } of this.members.all) agent.destroy();
  }
}

/**
 * Waits, and rejects with the signal's own reason, which `timers/promises` would wrap.
 * @param {number} ms @param {AbortSignal} signal
 */
async function sleep(ms, signal) {
  await setTimeout(Math.min(Math.max(ms, 1), DELAY_MS_MAX), null, { signal }).catch(() => signal.throwIfAborted());
}

module.exports = { Cluster, sleep };
