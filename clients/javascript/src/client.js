// The methods of a client. index.d.ts has their types and their documentation.
'use strict';

const { CALL_OPTIONS, checkDuration, checkNames } = require('./arguments.js');
const { Cluster } = require('./cluster.js');
const { follow } = require('./follow.js');
const { acquire, grant, renew } = require('./leases.js');
const { EXPIRY_OPTIONS, decodeEntry, decodeTxn, decodeValue, encodeTxn } = require('./operations.js');
const { settingsOf } = require('./settings.js');
const { escape } = require('./text.js');

/** @import { CallOptions, Client as Api, ClientOptions, Endpoints } from './index.js' */

class Client {
  #cluster;

  /** @param {Endpoints | ClientOptions} [endpoints] @param {ClientOptions} [options] */
  constructor(endpoints, options) {
    this.#cluster = new Cluster(settingsOf(endpoints, options));
  }

  /** @type {Api['get']} */
  async get(key, options) {
    return (await this.entry(key, options))?.value ?? null;
  }

  /** @type {Api['getBuffer']} */
  async getBuffer(key, options = {}) {
    const [entry] = (await this.#read(`key=${escape(key)}`, checkNames(options, CALL_OPTIONS))).json().kvs;
    if (!entry) return null;
    return entry.value === undefined ? Buffer.from(entry.value_base64, 'base64') : Buffer.from(entry.value);
  }

  /** @type {Api['entry']} */
  async entry(key, options = {}) {
    const [entry] = (await this.#read(`key=${escape(key)}`, checkNames(options, CALL_OPTIONS))).json().kvs;
    return entry ? decodeEntry(entry) : null;
  }

  /** @type {Api['list']} */
  async list(prefix, options = {}) {
    const remaining = this.#shareTimeout(options);
    const pages = [];
    for (let cursor = ''; ; ) {
      const page = (await this.#read(`prefix=${escape(prefix)}${cursor}`, remaining())).json();
      pages.push(page.kvs.map(decodeEntry));
      if (!page.cursor) return pages.flat();
      cursor = `&cursor=${escape(page.cursor)}`;
    }
  }

  /** @type {Api['put']} */
  async put(key, value, options = {}) {
    const { timeoutMs, signal, ...expiry } = checkNames(options, [...EXPIRY_OPTIONS, ...CALL_OPTIONS]);
    return (await this.txn({ then: [{ put: key, value, ...expiry }] }, { timeoutMs, signal })).revision;
  }

  /** @type {Api['create']} */
  async create(key, value, options = {}) {
    return this.compareAndSet(key, value, { ...checkNames(options, ['ttlMs', 'lease', ...CALL_OPTIONS]), revision: 0 });
  }

  /** @type {Api['compareAndSet']} */
  async compareAndSet(key, value, options) {
    const { revision, timeoutMs, signal, ...expiry } = checkNames(options, ['revision', ...EXPIRY_OPTIONS, ...CALL_OPTIONS]);
    const result = await this.txn({ when: [{ key, revision }], then: [{ put: key, value, ...expiry }] }, { timeoutMs, signal });
    return result.succeeded ? result.revision : null;
  }

  /** @type {Api['incr']} */
  async incr(key, options = {}) {
    const { by, ttlMs, ...limits } = checkNames(options, ['by', 'ttlMs', ...CALL_OPTIONS]);
    const add = { incr: key, by };
    const withTtl = { when: [{ key, exists: false }], then: [{ put: key, value: '0', ttlMs }, add], otherwise: [add] };
    const { results } = await this.txn(ttlMs === undefined ? { then: [add] } : withTtl, limits);
    return Number(results.at(-1));
  }

  /** @type {Api['delete']} */
  async delete(key, options) {
    return Boolean((await this.txn({ then: [{ delete: key }] }, options)).results[0]);
  }

  /** @type {Api['deletePrefix']} */
  async deletePrefix(prefix, options = {}) {
    const request = { method: 'DELETE', path: `/v1/kv?prefix=${escape(prefix)}`, isWrite: true };
    return (await this.#cluster.call(request, checkNames(options, CALL_OPTIONS))).json().deleted;
  }

  /** @type {Api['touch']} */
  async touch(key, options = {}) {
    const remaining = this.#shareTimeout(options);
    for (;;) {
      const response = await this.#read(`key=${escape(key)}`, remaining());
      const [entry] = response.json().kvs;
      if (!entry) return null;
      // etcd's clients choose lease IDs above 2^53, which JSON.parse would round.
      const lease = /"lease":([1-9]\d*)/.exec(response.body)?.[1];
      // The renewal fails if the key has just expired, or has been written with a new TTL.
      if (!lease || (await renew(this.#cluster, lease, remaining()))) return decodeValue(entry);
    }
  }

  /** @type {Api['txn']} */
  async txn(transaction, options = {}) {
    // A key in the body is also safe from proxies, which normalize paths.
    const request = { method: 'POST', path: '/v1/txn', body: encodeTxn(transaction), isWrite: true };
    return decodeTxn((await this.#cluster.call(request, checkNames(options, CALL_OPTIONS))).json());
  }

  /** @type {Api['lease']} */
  async lease(ttlMs, options = {}) {
    return grant(this.#cluster, checkDuration('ttlMs', ttlMs), checkNames(options, CALL_OPTIONS));
  }

  /** @type {Api['lock']} */
  async lock(name, options = {}) {
    checkNames(options, ['ttlMs', 'waitMs', 'value', ...CALL_OPTIONS]);
    return this.#cluster.run(options.signal, (signal) => acquire(this.#cluster, name, options, signal));
  }

  /** @type {Api['follow']} */
  follow(prefix, options = {}) {
    return follow(this.#cluster, prefix, checkNames(options, CALL_OPTIONS));
  }

  close() {
    return this.#cluster.close();
  }

  [Symbol.asyncDispose]() {
    return this.close();
  }

  /** @param {string} query @param {CallOptions} options */
  #read(query, options) {
    return this.#cluster.call({ method: 'GET', path: `/v1/kv?${query}` }, options);
  }

  /**
   * Returns a function that gives the options for the next request of a call that needs several.
   * @param {CallOptions} options
   */
  #shareTimeout(options) {
    const deadline = performance.now() + this.#cluster.timeoutMs(checkNames(options, CALL_OPTIONS));
    return () => ({ signal: options.signal, timeoutMs: Math.max(deadline - performance.now(), 1) });
  }
}

module.exports = { Client };
