// Combines a client's options with the RAFTKV_ variables.
'use strict';

const { readFileSync } = require('node:fs');
const { createSecureContext } = require('node:tls');
const { checkDuration, checkNames } = require('./arguments.js');

/** @import { ClientOptions, Endpoints } from './index.js' */
/** @typedef {Exclude<keyof ClientOptions, 'endpoints' | 'timeoutMs'>} Credential */
/** @typedef {Pick<ClientOptions, Credential>} Credentials */
/** @typedef {ReturnType<typeof settingsOf>} Settings */

/** @type {Record<Credential, string>} */
const VARIABLES = {
  user: 'RAFTKV_USER',
  password: 'RAFTKV_PASSWORD',
  passwordFile: 'RAFTKV_PASSWORD_FILE',
  token: 'RAFTKV_TOKEN',
  cacert: 'RAFTKV_CACERT',
  cert: 'RAFTKV_CERT',
  key: 'RAFTKV_KEY',
};
const CREDENTIALS = /** @type {Credential[]} */ (Object.keys(VARIABLES));
const LOCAL_HOSTS = ['127.0.0.1', 'localhost', '[::1]'];

/** @param {Endpoints | ClientOptions} [first] @param {ClientOptions} [second] */
function settingsOf(first, second) {
  const isEndpoints = first === undefined || typeof first === 'string' || first instanceof URL || Array.isArray(first);
  if (!isEndpoints && second !== undefined) throw new TypeError('pass endpoints and options, or only options');
  const options = isEndpoints
    ? { ...checkNames(second ?? {}, [...CREDENTIALS, 'timeoutMs']), endpoints: /** @type {Endpoints} */ (first) }
    : checkNames(/** @type {ClientOptions} */ (first), ['endpoints', ...CREDENTIALS, 'timeoutMs']);

  const credentials = withVariables(options);
  const headers = login(credentials);
  const { cacert, cert, key = cert } = credentials;
  const { endpoints = process.env.RAFTKV_ENDPOINTS || '127.0.0.1', timeoutMs = 10_000 } = options;
  const list = typeof endpoints === 'string' ? (endpoints.match(/[^\s,]+/g) ?? []) : [endpoints].flat();
  const urls = [...new Set(list.map((each) => urlOf(each, Boolean(cacert || cert), 'authorization' in headers)))];
  if (urls.length === 0) throw new TypeError('endpoints is empty; name at least one member');

  const read = (/** @type {string | undefined} */ file) => file && readFileSync(file);
  const tls = createSecureContext({ ca: read(cacert), cert: read(cert), key: cert && read(key) });
  return { urls, headers, tls, timeoutMs: checkDuration('timeoutMs', timeoutMs) };
}

/**
 * Returns the credentials that are set. No variable can override or outrank an option.
 * @param {Credentials} given
 */
function withVariables(given) {
  if (given.user && given.token) throw new TypeError('pass either user or token');
  if (given.password && given.passwordFile) throw new TypeError('pass either password or passwordFile');
  const inherited = ['cacert'];
  if (!given.user && !given.token && !given.cert) inherited.push('user', 'token');
  if (!given.password && !given.passwordFile) inherited.push('password', 'passwordFile');
  if (!given.cert) inherited.push('cert', 'key');

  /** @type {Credentials} */
  const values = {};
  for (const name of CREDENTIALS) {
    const value = given[name] ?? (inherited.includes(name) ? process.env[VARIABLES[name]] : undefined);
    if (value !== undefined && typeof value !== 'string') throw new TypeError(`${name} must be a string`);
    if (value === '') {
      throw new TypeError(`${given[name] === '' ? name : VARIABLES[name]} is empty; give it a value, or remove it`);
    }
    values[name] = value;
  }
  if ((given.password || given.passwordFile) && !values.user) throw new TypeError('a password needs user');
  if (given.key && !values.cert) throw new TypeError('key needs cert');
  return values;
}

/** @param {Credentials} credentials @returns {Record<string, string>} */
function login({ user, password, passwordFile, token }) {
  if (!user) return token ? { authorization: `Bearer ${token.trim()}` } : {};
  const secret = passwordFile ? new TextDecoder().decode(readFileSync(passwordFile)).split(/\r?\n/)[0] : password;
  if (secret === undefined) {
    throw new TypeError('a user needs password or passwordFile, or RAFTKV_PASSWORD or RAFTKV_PASSWORD_FILE');
  }
  return { authorization: `Basic ${Buffer.from(`${user}:${secret}`).toString('base64')}` };
}

/**
 * Completes an endpoint such as "kv1". A login that leaves this machine turns TLS on.
 * @param {string | URL} endpoint @param {boolean} hasCertificates @param {boolean} hasLogin
 */
function urlOf(endpoint, hasCertificates, hasLogin) {
  if (typeof endpoint !== 'string' && !(endpoint instanceof URL)) throw new TypeError('an endpoint must be a string');
  const text = String(endpoint).replace(/\/+$/, '');
  if (text.includes('@')) throw new TypeError('an endpoint cannot contain a login; pass user and password');
  let full = text;
  if (!text.includes('://')) {
    const isLocal = LOCAL_HOSTS.includes(text.replace(/:\d+$/, '').toLowerCase());
    full = `${hasCertificates || (hasLogin && !isLocal) ? 'https' : 'http'}://${text}${/:\d+$/.test(text) ? '' : ':9121'}`;
  }
  if (!/^https?:\/\/[^/?#,]+$/i.test(full) || !URL.canParse(full)) {
    throw new TypeError(`invalid endpoint "${text}"; write it as in https://kv1:9121`);
  }
  return new URL(full).origin;
}

module.exports = { settingsOf };
