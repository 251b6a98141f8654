// Tells a hung member from a slow one, by the rule that all of raftkv's clients share.
//
// A member is hung if it is silent, and another member wins a race for /readyz although the silent
// one had a head start. That probe needs a quorum, so a leader that is cut off loses too.
'use strict';

const { RaftkvError } = require('./errors.js');
const { Attempt } = require('./http.js');

/** @import { Member } from './http.js' */

const PATIENCE_MS_MIN = 400;
const PATIENCE_MS_MAX = 10_000;
const SAMPLES_MAX = 32;
const SAMPLE_AGE_MS_MAX = 60_000;
// Each race that the silent member wins doubles the patience of its waits, up to this time.
const DOUBLED_PATIENCE_MS_MAX = 3000;
const HEAD_START_MS_MAX = 1500;
const PROBE_TIMEOUT_MS = 5000;
const PROBE_PAUSE_MS_MIN = 250;
const PROBE_PAUSE_MS_MAX = 5000;

const PROBE = { method: 'GET', path: '/readyz', isUnlimited: true };

/**
 * A wait for data from a member. If that member hangs, `move` is called with a healthy one.
 * @typedef {object} Wait
 * @property {Member} member
 * @property {number} due
 * @property {number} patienceMs
 * @property {(healthy: Member) => void} move
 * @property {NodeJS.Timeout} [timer]
 */
/** @typedef {{ timer?: NodeJS.Timeout, probe?: Attempt }} Lane */

/** What the calls of one client know about the members. */
class Members {
  /** @type {{ tookMs: number, ended: number }[]} */
  #samples = [];
  /** @type {Set<Wait>} */
  #waits = new Set();
  /** @type {Set<Wait>} */
  #suspicious = new Set();
  /** @type {Lane[]} */
  #lanes = [];

  /** @param {Member[]} all */
  constructor(all) {
    this.all = all;
    this.current = all[0];
  }

  /** @param {Member} member */
  startingAt(member) {
    const index = this.all.indexOf(member);
    return [...this.all.slice(index), ...this.all.slice(0, index)];
  }

  /** Returns how long a silence is normal. A single slow response does not count. */
  patienceMs() {
    const oldest = performance.now() - SAMPLE_AGE_MS_MAX;
    const slow = this.#samples.filter(({ tookMs, ended }) => tookMs > PATIENCE_MS_MIN / 2 && ended > oldest);
    slow.sort((a, b) => b.tookMs - a.tookMs);
    return slow.length > 1 ? Math.min(2 * slow[1].tookMs, PATIENCE_MS_MAX) : PATIENCE_MS_MIN;
  }

  /**
   * Notes a call that has just ended. Overlapping calls count as one, as a stall delays them all.
   * @param {number} began
   */
  record(began) {
    const [now, last] = [performance.now(), this.#samples.at(-1)];
    if (last && began < last.ended) last.tookMs = Math.max(last.tookMs, now - began);
    else if (this.#samples.push({ tookMs: now - began, ended: now }) > SAMPLES_MAX) this.#samples.shift();
  }

  /** @param {Wait} wait */
  add(wait) {
    if (this.all.length === 1) return;
    this.#waits.add(wait);
    this.#check(wait);
  }

  /** @param {Wait} wait */
  remove(wait) {
    clearTimeout(wait.timer);
    this.#waits.delete(wait);
    this.#suspicious.delete(wait);
    if (this.#suspicious.size === 0) this.#endRace();
  }

  /** @param {Wait} wait */
  #check(wait) {
    const leftMs = Math.max(wait.due, wait.member.heard) + wait.patienceMs - performance.now();
    if (leftMs > 0) {
      wait.timer = setTimeout(() => this.#check(wait), Math.ceil(leftMs));
      return;
    }
    this.#suspicious.add(wait);
    if (this.#lanes.length > 0) return;
    const headStartMs = Math.min(this.patienceMs() * 0.75, HEAD_START_MS_MAX);
    const raceBegan = performance.now();
    this.#lanes = this.startingAt(wait.member).map((member, index) => {
      /** @type {Lane} */
      const lane = {};
      const run = async () => {
        const began = performance.now();
        const hasPassed = await probe(lane, member);
        if (!this.#lanes.includes(lane)) return;
        if (hasPassed) {
          this.record(began);
          return this.#finishRace(wait.member, member);
        }
        const pauseMs = Math.max((performance.now() - raceBegan) / 4, PROBE_PAUSE_MS_MIN);
        lane.timer = setTimeout(run, Math.min(pauseMs, PROBE_PAUSE_MS_MAX));
      };
      lane.timer = setTimeout(run, index * headStartMs);
      return lane;
    });
  }

  /** @param {Member} suspect @param {Member} winner */
  #finishRace(suspect, winner) {
    this.#endRace();
    winner.heard = performance.now();
    const suspicious = this.#suspicious;
    this.#suspicious = new Set();
    if (winner !== suspect) {
      this.current = winner;
      for (const wait of [...this.#waits].filter(({ member }) => member === suspect)) {
        this.remove(wait);
        wait.move(winner);
      }
    }
    for (const wait of suspicious) {
      if (!this.#waits.has(wait)) continue;
      const doubledMs = Math.min(2 * wait.patienceMs, DOUBLED_PATIENCE_MS_MAX);
      if (wait.member === winner) wait.patienceMs = Math.max(wait.patienceMs, doubledMs);
      this.#check(wait);
    }
  }

  #endRace() {
    for (const lane of this.#lanes.splice(0)) {
      clearTimeout(lane.timer);
      lane.probe?.abort();
    }
  }
}

/** @param {Lane} lane @param {Member} member */
async function probe(lane, member) {
  const attempt = (lane.probe = new Attempt(member, PROBE));
  const timer = setTimeout(() => attempt.abort(), PROBE_TIMEOUT_MS);
  try {
    await attempt.send({});
    return true;
  } catch (error) {
    // A proxy may hide this path.
    return error instanceof RaftkvError && error.status !== undefined && error.status < 500;
  } finally {
    clearTimeout(timer);
  }
}

module.exports = { Members };
