// Sends one attempt of a request to one member.
'use strict';

const http = require('node:http');
const https = require('node:https');
const { urlToHttpOptions } = require('node:url');
const { RaftkvError, Unavailable } = require('./errors.js');
const { stopwatch } = require('./stopwatch.js');

// Further requests to a member wait for a connection, until their timeout.
const CONNECTIONS_MAX = 64;
// A member closes a connection that is idle for 75 s.
const IDLE_MS = 60_000;

/**
 * @typedef {object} Request
 * @property {string} method
 * @property {string} path
 * @property {string} [body]
 * @property {boolean} [isWrite] Whether it needs an idempotency key, and can have an unknown outcome.
 * @property {boolean} [isUnlimited] Whether it is long or urgent, and bypasses CONNECTIONS_MAX.
 * @property {boolean} [isStream] Whether the caller reads the response as it arrives.
 * @property {number} [quietMs] For how long a healthy member may hold back the response.
 */

/** One endpoint with its connections. */
class Member {
  /** When the member has last shown that it reaches a quorum. */
  heard = 0;
  /** @type {Set<() => void>} */
  #queue = new Set();
  #busy = 0;

  /** @param {string} url @param {import('node:tls').SecureContext} secureContext */
  constructor(url, secureContext) {
    this.url = url;
    const { protocol, hostname, port } = urlToHttpOptions(new URL(url));
    this.isSecure = protocol === 'https:';
    const options = { keepAlive: true, timeout: IDLE_MS };
    this.agent = this.isSecure ? new https.Agent({ ...options, secureContext }) : new http.Agent(options);
    this.address = { protocol, hostname, port, agent: this.agent };
  }

  /**
   * Calls `start` once a connection is free, and returns the function that gives up the turn. The
   * agent's own queue would still connect for requests that have been cancelled.
   * @param {() => void} start
   */
  enqueue(start) {
    this.#queue.add(start);
    this.#dequeue();
    return () => {
      if (this.#queue.delete(start)) return;
      this.#busy--;
      // By then, the connection is back in the pool.
      if (this.#queue.size > 0) setImmediate(() => this.#dequeue());
    };
  }

  #dequeue() {
    for (const start of this.#queue) {
      if (this.#busy >= CONNECTIONS_MAX) return;
      this.#queue.delete(start);
      this.#busy++;
      start();
    }
  }
}

/** One copy of a request. */
class Attempt {
  age = stopwatch();
  /** Whether there has been a connection. Until then, nothing can have reached the member. */
  isSent = false;
  body = '';
  /** @type {http.IncomingMessage | undefined} */
  response;
  /** @type {http.ClientRequest | undefined} */
  #outgoing;
  #isConnected = false;

  /** @param {Member} member @param {Request} request */
  constructor(member, request) {
    this.member = member;
    this.request = request;
  }

  /**
   * Resolves with the whole `body`, or the open `response` of a stream. The status must be 2xx.
   * @param {Record<string, string>} headers @returns {Promise<void>}
   */
  async send(headers) {
    let giveUpTurn = () => {};
    try {
      await new Promise((resolve, reject) => {
        this.abort = () => {
          giveUpTurn();
          giveUpTurn = () => {};
          this.#outgoing?.destroy();
          reject(new Unavailable(`${this.member.url}: cancelled`, 'unavailable'));
        };
        const start = () => void this.#exchange(headers).then(resolve, reject);
        if (this.request.isUnlimited) start();
        else giveUpTurn = this.member.enqueue(start);
      });
    } finally {
      giveUpTurn();
      giveUpTurn = () => {};
    }
    if (this.response && Number(this.response.statusCode) >= 300) throw this.#errorIn(this.response);
  }

  /** Closes the connection, unless it is back in the pool. */
  abort = () => {};

  /** @returns {any} */
  json() {
    try {
      return JSON.parse(this.body);
    } catch {
      const error = new RaftkvError(`${this.member.url} has not responded with JSON; check that it is a raftkv member`);
      throw Object.assign(error, { outcome: this.request.isWrite ? 'unknown' : 'not_applied' });
    }
  }

  /** @param {Record<string, string>} headers @returns {Promise<void>} */
  #exchange(headers) {
    const { member, request } = this;
    return new Promise((resolve, reject) => {
      const fail = (/** @type {Error} */ cause) => reject(this.#errorFrom(cause));
      // Unlike a URL, `path` keeps a name such as "..".
      const outgoing = http.request({ ...member.address, method: request.method, path: request.path, headers });
      this.#outgoing = outgoing;
      outgoing.on('error', fail).on('socket', (socket) => {
        this.isSent = outgoing.reusedSocket;
        if (this.isSent) return;
        socket.once('connect', () => (this.#isConnected = true));
        socket.once(member.isSecure ? 'secureConnect' : 'connect', () => (this.isSent = true));
      });
      outgoing.end(request.body).on('response', (response) => {
        this.response = response.setEncoding('utf8').on('error', fail);
        if (request.isStream && Number(response.statusCode) < 300) return resolve();
        response.on('data', (chunk) => (this.body += chunk));
        response.on('end', () => {
          this.#outgoing = undefined;
          resolve();
        });
      });
    });
  }

  /** @param {NodeJS.ErrnoException} cause */
  #errorFrom(cause) {
    const reason = `${this.member.url}: ${cause.message.trim() || cause.code}`;
    const isHandshake = this.#isConnected && !this.isSent && cause.code !== 'ECONNRESET';
    // In TLS 1.3, a member rejects a client certificate after the client has finished its handshake.
    if (isHandshake || (this.#isConnected && /^ERR_SSL_.*ALERT_.*(CERTIFICATE|_CA|DECRYPT_ERROR)/.test(cause.code ?? ''))) {
      return new Unavailable(`${reason}; check the certificates`, 'tls');
    }
    return Object.assign(new Unavailable(reason, 'unavailable'), { outcome: this.isSent ? 'unknown' : 'not_applied' });
  }

  /**
   * Returns the error in a response, which may come from a proxy instead of a member.
   * @param {http.IncomingMessage} response
   */
  #errorIn({ statusCode: status = 500, statusMessage, headers }) {
    const code = headers['x-error-code']?.toString();
    const isProblem = code && headers['content-type']?.startsWith('application/problem+json');
    // A member that rejects a connection before it has read the request responds in plain text.
    const text = (code && this.body.trim()) || `${status} ${statusMessage}`;
    const message = isProblem ? this.json().detail : `${this.member.url}: ${text}`;
    // A full store stays full, and all members have the same data.
    const isTransient = status === 408 || status === 429 || (status >= 500 && status !== 507);
    const error = new (isTransient ? Unavailable : RaftkvError)(message, code || (isTransient ? 'unavailable' : 'rejected'), status);
    // Of a member's errors, only 504 leaves the outcome open.
    if (status === 504 || (status >= 500 && !code)) error.outcome = 'unknown';
    return error;
  }
}

module.exports = { Attempt, Member };
