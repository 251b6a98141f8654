// Turns a request into attempts at the members, until one of them has a final response.
'use strict';

const { randomBytes } = require('node:crypto');
const { RaftkvError, Unavailable } = require('./errors.js');
const { Attempt } = require('./http.js');

/** @import { Member, Request } from './http.js' */
/** @import { Members, Wait } from './members.js' */

// The cluster remembers a write's response for 60 s, and needs the other half for its own delays.
const RETRY_MS_MAX = 30_000;
const ROUND_PAUSE_MS = 100;
// The store gives these results to all copies of a request, so they settle its outcome.
const STORE_CODES = ['not_found', 'compacted', 'condition_failed', 'locked'];

/** The attempts of one request. Each member has at most one, and the newest is watched. */
class Call {
  #members;
  #request;
  #headers;
  #timeoutMs;
  #shareMs;
  #began = performance.now();
  #deadline;
  /** @type {Map<Member, Attempt>} */
  #open = new Map();
  /** @type {Attempt | undefined} The first failed attempt that may have been applied. */
  #lost;
  /** @type {Map<Member, RaftkvError>} */
  #errors = new Map();
  #failures = 0;
  /** @type {Wait | undefined} */
  #wait;
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  /** @type {{ resolve: (winner: Attempt) => void, reject: (error: unknown) => void } | undefined} */
  #pending;

  /** @param {Members} members @param {Request} request @param {Record<string, string>} headers @param {number} timeoutMs */
  constructor(members, request, headers, timeoutMs) {
    this.#members = members;
    this.#request = request;
    this.#headers = request.isWrite ? { ...headers, 'idempotency-key': randomBytes(12).toString('base64url') } : headers;
    this.#timeoutMs = timeoutMs;
    this.#shareMs = Math.min(timeoutMs, RETRY_MS_MAX) / members.all.length;
    this.#deadline = this.#began + (request.quietMs ?? 0) + timeoutMs;
  }

  /** @returns {Promise<Attempt>} */
  run() {
    return new Promise((resolve, reject) => {
      this.#pending = { resolve, reject };
      this.#move(this.#members.current);
    });
  }

  /** Ends the call with an error of this client, which gets the outcome. @param {RaftkvError} error */
  fail(error) {
    const isUnknown = this.#uncertain().length > 0 && !STORE_CODES.includes(error.code);
    error.outcome = isUnknown ? 'unknown' : 'not_applied';
    if (isUnknown) error.message = `outcome unknown: ${error.message}`;
    this.cancel(error);
  }

  /** @param {unknown} reason */
  cancel(reason) {
    this.#pending?.reject(reason);
    this.#end();
  }

  /**
   * Makes `member` the one to wait for. The earlier attempts stay open, and may still win.
   * @param {Member} member @returns {void}
   */
  #move(member) {
    this.#stopWatching();
    if (!this.#open.has(member)) {
      const leftMs = this.#deadline - performance.now();
      // So late an attempt could only turn "not applied" into "unknown".
      const isLate = this.#failures + this.#open.size > 0 && leftMs < Math.min(500, this.#shareMs / 8);
      if (isLate) return this.#moveLater(Infinity, member);
      if (this.#uncertain().some((attempt) => attempt.age() > RETRY_MS_MAX)) {
        return this.#open.size > 0 ? this.#moveLater(Infinity, member) : this.#expire();
      }
      this.#send(member, Math.max(Math.ceil(Math.min(this.#shareMs, leftMs) / 2), 1));
    }
    const { quietMs = 0 } = this.#request;
    const move = (/** @type {Member} */ healthy) => {
      // The time at the hung member says nothing about the speed of the cluster.
      this.#began = performance.now();
      this.#move(healthy);
    };
    this.#wait = { member, due: performance.now() + quietMs, patienceMs: this.#members.patienceMs(), move };
    this.#members.add(this.#wait);
    // A connection can be dead although its member answers the probes.
    this.#moveLater(quietMs + this.#shareMs, member);
  }

  /**
   * Sets the call's only timer: for the next member after `member`, or else for the deadline.
   * @param {number} delayMs @param {Member} member
   */
  #moveLater(delayMs, member) {
    const leftMs = this.#deadline - performance.now();
    const moveOn = () => {
      const next = [...this.#members.startingAt(member).slice(1), member].find((other) => !this.#open.has(other));
      if (next) this.#move(next);
      else this.#moveLater(Infinity, member);
    };
    this.#timer = setTimeout(delayMs < leftMs ? moveOn : () => this.#expire(), Math.ceil(Math.max(Math.min(delayMs, leftMs), 1)));
  }

  /** @param {Member} member @param {number} leaderTimeoutMs */
  async #send(member, leaderTimeoutMs) {
    const attempt = new Attempt(member, this.#request);
    this.#open.set(member, attempt);
    try {
      await attempt.send({ ...this.#headers, 'x-leader-timeout': `${leaderTimeoutMs}ms` });
    } catch (error) {
      if (!this.#open.delete(member)) return;
      if (error instanceof Unavailable) return this.#retry(attempt, error);
      if (!(error instanceof RaftkvError)) return this.cancel(error);
      if (STORE_CODES.includes(error.code)) this.#members.current = member;
      return this.fail(error);
    }
    if (!this.#open.delete(member)) return;
    this.#members.current = member;
    if (!this.#request.isStream) member.heard = performance.now();
    this.#pending?.resolve(attempt);
    this.#end();
  }

  /** @param {Attempt} attempt @param {RaftkvError} error */
  #retry(attempt, error) {
    this.#errors.set(attempt.member, error);
    this.#failures++;
    if (error.outcome === 'unknown') this.#lost ??= attempt;
    const { all } = this.#members;
    if (this.#open.size === 0 && all.every((member) => this.#errors.get(member)?.code === 'tls')) {
      return this.fail(new RaftkvError(error.message, 'tls'));
    }
    if (this.#wait && this.#wait.member !== attempt.member) return;
    this.#stopWatching();
    this.#moveLater(this.#failures % all.length === 0 ? ROUND_PAUSE_MS : 0, attempt.member);
  }

  /** Returns attempts of a write that may have been applied, or may still be. */
  #uncertain() {
    if (!this.#request.isWrite) return [];
    const sent = [...this.#open.values()].filter((attempt) => attempt.isSent);
    return this.#lost ? [this.#lost, ...sent] : sent;
  }

  #expire() {
    const reasons = [...new Set([...this.#open.keys(), ...this.#errors.keys()])].map((member) => {
      const reason = this.#errors.get(member)?.message ?? 'no response';
      return reason.startsWith(member.url) ? reason : `${member.url}: ${reason}`;
    });
    const message = `no member has served the request within ${Math.ceil(this.#timeoutMs)} ms (${reasons.join('; ')})`;
    this.fail(new Unavailable(message, 'unavailable'));
  }

  #end() {
    if (this.#pending && !this.#request.quietMs && !this.#request.isStream) this.#members.record(this.#began);
    this.#pending = undefined;
    this.#stopWatching();
    for (const attempt of this.#open.values()) attempt.abort();
    this.#open.clear();
  }

  #stopWatching() {
    if (this.#wait) this.#members.remove(this.#wait);
    this.#wait = undefined;
    clearTimeout(this.#timer);
  }
}

module.exports = { Call, ROUND_PAUSE_MS };
