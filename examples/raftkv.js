// A raftkv client in one file, which needs only Node.js 20. docs/recipes.md shows how to use it.
//
// It reads the same variables as the `raftkv` command: RAFTKV_ENDPOINTS, RAFTKV_CACERT, and for a
// login RAFTKV_USER with RAFTKV_PASSWORD or RAFTKV_PASSWORD_FILE, RAFTKV_TOKEN, or RAFTKV_CERT with
// RAFTKV_KEY.
//
// Keys are strings, and values are Buffers. If a key is not valid UTF-8, its bytes above 127 become
// lone surrogates, so every key that you read can be written again.

const { randomUUID } = require('node:crypto');
const { readFileSync } = require('node:fs');
const http = require('node:http');
const https = require('node:https');
const { text } = require('node:stream/consumers');
const { setTimeout: sleep } = require('node:timers/promises');

// The cluster remembers a write's response for 60 s, and needs the other half for its own delays.
const RETRY_MS = 30_000;
// A member reports the outcome of a write within 5 s.
const TIMEOUT_MS = 6_000;
// An idle watch gets an event every 10 s.
const SILENCE_MS = 15_000;

/** @typedef {Record<string, string | number | boolean>} Query */
/** @typedef {{ timeoutMs?: number, retryMs?: number }} Limits */

/** A failed request. Its `outcome` is 'not_applied', or 'unknown' if a write may take effect. */
class RequestError extends Error {
  /** @param {string} detail @param {{ status?: number, outcome?: string }} fields */
  constructor(detail, { status, outcome = 'not_applied' } = {}) {
    super(detail);
    this.status = status;
    this.outcome = outcome;
  }
}

/** No member has served the request, but a later one may succeed. */
class Unavailable extends RequestError {}

/** Sends requests to one member until that fails, and then to the next. */
class Client {
  #current = 0;
  // A member that is cut off from the others gives up after this time.
  /** @type {Record<string, string>} */
  #headers = { 'X-Leader-Timeout': '1s' };
  #members;
  #tls;

  /** @param {Record<string, string | undefined>} settings */
  constructor(settings = process.env) {
    for (const name of ['CACERT', 'CERT', 'KEY', 'USER', 'PASSWORD', 'PASSWORD_FILE', 'TOKEN']) {
      const variable = `RAFTKV_${name}`;
      if (settings[variable] === '') throw new RequestError(`${variable} is empty; give it a value, or remove it`);
    }
    const { RAFTKV_CACERT: ca, RAFTKV_CERT: cert, RAFTKV_KEY: key = cert } = settings;
    const { RAFTKV_USER: user, RAFTKV_TOKEN: token } = settings;
    this.#tls = { ca: ca && readFileSync(ca), cert: cert && readFileSync(cert), key: key && readFileSync(key) };
    if (user) this.#headers.Authorization = `Basic ${Buffer.from(`${user}:${passwordIn(settings)}`).toString('base64')}`;
    else if (token) this.#headers.Authorization = `Bearer ${token}`;
    const endpoints = settings.RAFTKV_ENDPOINTS?.match(/[^\s,]+/g) ?? ['127.0.0.1'];
    this.#members = endpoints.map((endpoint) => urlOf(endpoint, Boolean(ca || cert), Boolean(user || token)));
  }

  /**
   * Returns the value of a key, or undefined if it is missing.
   * @param {string} key
   */
  async get(key) {
    const { kvs } = await this.request('GET', 'kv', { key });
    return kvs.map(valueOf)[0];
  }

  /**
   * Writes a key. The options are those of the HTTP API, such as `{ ttl: '30s' }`.
   * @param {string} key @param {string | Uint8Array} value @param {Query} options
   */
  async put(key, value, options = {}) {
    const query = Object.fromEntries(Object.entries(options).filter(([, each]) => each !== undefined));
    if (value === undefined) throw new TypeError('the value is undefined');
    await this.request('PUT', `kv/${key}`, query, value);
  }

  /**
   * Deletes a key, if it exists.
   * @param {string} key
   */
  async delete(key) {
    await this.request('DELETE', 'kv', { key });
  }

  /**
   * Runs a transaction, and returns its response.
   * @param {object} transaction @param {Limits} [limits]
   */
  txn(transaction, limits) {
    return this.request('POST', 'txn', {}, JSON.stringify(transaction), limits);
  }

  /**
   * Sends a request to /v1/PATH, and returns the JSON response. A write applies at most once.
   * @param {string} method @param {string} path @param {Query} query
   * @param {string | Uint8Array} [body] @param {Limits} [limits]
   */
  async request(method, path, query, body, { timeoutMs = TIMEOUT_MS, retryMs = RETRY_MS } = {}) {
    const headers = method === 'GET' ? {} : { 'Idempotency-Key': randomUUID() };
    let outcome = 'not_applied';
    let failure;
    for await (const member of this.#failover(retryMs)) {
      try {
        const lines = this.#send(member, { method, path: target(path, query), headers, timeout: timeoutMs }, body);
        return JSON.parse((await text(lines)) || 'null');
      } catch (error) {
        if (!(error instanceof RequestError)) throw error;
        // A rejected attempt says nothing about an earlier one.
        if (error.outcome === 'unknown' && method !== 'GET') outcome = 'unknown';
        failure = Object.assign(error, { outcome });
        if (!(error instanceof Unavailable)) break;
      }
    }
    throw failure;
  }

  /**
   * Yields all keys with this prefix, and again after each transaction that changes them.
   * @param {string} prefix @returns {AsyncGenerator<Map<string, Buffer>>}
   */
  async *follow(prefix) {
    const keys = new Map();
    /** @type {Query} */
    const query = { prefix, initial: true };
    let hasChanged = false;
    for await (const member of this.#failover(Infinity)) {
      try {
        for await (const { event, id, data } of this.#events(member, query)) {
          if (id) query.last_event_id = id;
          if (event === 'reset') keys.clear();
          else if (event === 'put') keys.set(keyOf(data), valueOf(data));
          else if (event === 'delete') keys.delete(keyOf(data));
          else if (event === 'progress' && hasChanged) yield new Map(keys);
          if (event !== 'error') hasChanged = event !== 'progress';
        }
      } catch (error) {
        if (!(error instanceof Unavailable)) throw error;
      }
    }
  }

  /**
   * Yields the name, the ID and the data of a watch's events.
   * @param {URL} member @param {Query} query
   */
  async *#events(member, query) {
    /** @type {Record<string, string>} */
    let fields = {};
    for await (const line of this.#send(member, { path: target('watch', query), timeout: SILENCE_MS })) {
      if (line) {
        const name = line.split(':', 1)[0];
        fields[name] = line.slice(name.length + 2);
      } else if (fields.data) {
        yield { event: fields.event, id: fields.id, data: JSON.parse(fields.data) };
        fields = {};
      }
    }
  }

  /**
   * Yields the current member, and the next one after each failure, until the time is up.
   * @param {number} ms
   */
  async *#failover(ms) {
    const deadline = performance.now() + ms;
    do {
      const index = this.#current;
      yield this.#members[index];
      this.#current = (index + 1) % this.#members.length;
      await sleep(100);
    } while (performance.now() < deadline);
  }

  /**
   * Makes one attempt, and yields the lines of the response. Any failure is a RequestError.
   * @param {URL} member @param {https.RequestOptions} options @param {string | Uint8Array} [body]
   */
  async *#send(member, options, body) {
    // This refuses a body of another type before there is a request, which would stay open.
    const bytes = body === undefined ? undefined : Buffer.from(body);
    const headers = { ...this.#headers, ...options.headers };
    const request = (member.protocol === 'https:' ? https : http).request(member, { ...this.#tls, ...options, headers });
    request.on('timeout', () => request.destroy(new Error('timed out'))).end(bytes);
    try {
      /** @type {http.IncomingMessage} */
      const response = await new Promise((resolve, reject) => request.on('response', resolve).on('error', reject));
      if (Number(response.statusCode) >= 300) throw errorOf(response, await text(response));
      let rest = '';
      for await (const chunk of response.setEncoding('utf8')) {
        const lines = chunk.split('\n');
        lines[0] = rest + lines[0];
        rest = lines.pop();
        yield* lines;
      }
      if (rest) yield rest;
    } catch (error) {
      if (error instanceof RequestError) throw error;
      const detail = `${member.origin}: ${error.message || error.code}`;
      if (request.socket?.authorizationError) throw new RequestError(`${detail}; check RAFTKV_CACERT`);
      console.warn(detail);
      throw new Unavailable(detail, { outcome: error.code === 'ECONNREFUSED' ? 'not_applied' : 'unknown' });
    }
  }
}

/** A lease that renews itself until it is revoked or lost. The event loop must keep running. */
class Lease {
  id = 0;
  #deadline = 0;
  #hasEnded = false;
  #periodMs;

  /** @param {Client} client @param {number} ttlMs */
  constructor(client, ttlMs) {
    this.client = client;
    // This leaves time to try several members before the lease expires.
    this.#periodMs = ttlMs / 5;
  }

  /** @param {Client} client @param {number} ttlMs */
  static async grant(client, ttlMs) {
    const lease = new Lease(client, ttlMs);
    lease.id = (await lease.#extend('leases', { ttl: `${ttlMs}ms` }, RETRY_MS)).lease;
    lease.#keepAlive();
    return lease;
  }

  /** Returns whether the lease cannot have expired yet, even if no member responds. */
  isValid() {
    return !this.#hasEnded && performance.now() < this.#deadline;
  }

  /**
   * Waits for a lock, and returns its `key` and `token`. Returns null if the lease ends first.
   * @param {string} name
   */
  async lock(name, value = '') {
    const query = { lease: this.id, value, wait: `${Math.round(this.#periodMs / 2)}ms` };
    while (this.isValid()) {
      try {
        const lock = await this.#request('POST', `locks/${name}`, query, 0);
        return this.isValid() ? lock : null;
      } catch (error) {
        // After a 409, the lease keeps its place in the queue.
        if (error.status === 404) this.#hasEnded = true;
        else if (error.status !== 409 && !(error instanceof Unavailable)) throw error;
      }
    }
    return null;
  }

  /** Ends the lease, which deletes its keys and releases its locks. */
  async revoke(retryMs = RETRY_MS) {
    this.#hasEnded = true;
    try {
      await this.#request('DELETE', `leases/${this.id}`, {}, retryMs);
    } catch (error) {
      if (error.status !== 404) throw error;
    }
  }

  /**
   * Sends a grant or a renewal.
   * @param {string} path @param {Query} query @param {number} retryMs
   */
  async #extend(path, query, retryMs) {
    // The cluster starts its countdown before the response arrives, so ours must start earlier.
    const sentAt = performance.now();
    const lease = await this.#request('POST', path, query, retryMs);
    this.#deadline = sentAt + lease.ttl_ms;
    return lease;
  }

  async #keepAlive() {
    while (this.isValid()) {
      try {
        await this.#extend(`leases/${this.id}`, {}, 0);
        await sleep(this.#periodMs, null, { ref: false });
      } catch (error) {
        if (error instanceof Unavailable) continue;
        if (!this.#hasEnded) console.warn(`lost lease ${this.id}: ${error.message}`);
        this.#hasEnded = true;
      }
    }
  }

  /** @param {string} method @param {string} path @param {Query} query @param {number} retryMs */
  #request(method, path, query, retryMs) {
    return this.client.request(method, path, query, undefined, { timeoutMs: this.#periodMs, retryMs });
  }
}

/**
 * Returns the first line of the password file, or else the password variable.
 * @param {Record<string, string | undefined>} settings
 */
function passwordIn({ RAFTKV_PASSWORD_FILE: file, RAFTKV_PASSWORD: password }) {
  if (file) return new TextDecoder().decode(readFileSync(file)).split(/\r?\n/)[0];
  if (password === undefined) throw new RequestError('RAFTKV_USER needs RAFTKV_PASSWORD or RAFTKV_PASSWORD_FILE');
  return password;
}

/**
 * Completes an endpoint such as 'kv1'. A login that leaves this machine turns TLS on.
 * @param {string} endpoint @param {boolean} hasCertificates @param {boolean} hasLogin
 */
function urlOf(endpoint, hasCertificates, hasLogin) {
  if (endpoint.includes('://')) return new URL(endpoint);
  const address = /:\d+\/?$/.test(endpoint) ? endpoint : `${endpoint}:9121`;
  const isLocal = ['127.0.0.1:', 'localhost:', '[::1]:'].some((host) => address.startsWith(host));
  return new URL((hasCertificates || (hasLogin && !isLocal) ? 'https://' : 'http://') + address);
}

/**
 * Returns the path and the query of a request. Unlike a `URL`, it keeps a key such as `a/../b`.
 * @param {string} path @param {Query} query
 */
function target(path, query) {
  const encode = (/** @type {unknown} */ value) =>
    String(value).replace(/([\udc80-\udcff])|[^/\udc80-\udcff]+/gu, (part, byte) =>
      byte ? `%${(byte.charCodeAt(0) - 0xdc00).toString(16)}` : encodeURIComponent(part),
    );
  const pairs = Object.entries(query).map(([name, value]) => `${name}=${encode(value)}`);
  return `/v1/${encode(path)}?${pairs.join('&')}`;
}

/**
 * Returns the key of an entry in a response.
 * @param {{ key?: string, key_base64?: string }} entry
 */
function keyOf({ key, key_base64: encoded = '' }) {
  const escape = (/** @type {number} */ byte) => String.fromCharCode(byte < 128 ? byte : 0xdc00 + byte);
  return key ?? Array.from(Buffer.from(encoded, 'base64'), escape).join('');
}

/**
 * Returns the value of an entry in a response.
 * @param {{ value?: string, value_base64?: string }} entry
 */
function valueOf({ value = '', value_base64: encoded }) {
  return encoded ? Buffer.from(encoded, 'base64') : Buffer.from(value);
}

/**
 * Returns the error in a response, which may come from a proxy instead of a member.
 * @param {http.IncomingMessage} response @param {string} body
 */
function errorOf({ statusCode: status = 500, headers }, body) {
  const problem = headers['content-type'] === 'application/problem+json' ? JSON.parse(body) : {};
  const Kind = [408, 429, 502, 503, 504].includes(status) ? Unavailable : RequestError;
  const outcome = problem.outcome ?? (status >= 500 ? 'unknown' : 'not_applied');
  return new Kind(problem.detail ?? body.trim(), { status, outcome });
}

module.exports = { Client, Lease, RequestError, Unavailable, keyOf, valueOf };
