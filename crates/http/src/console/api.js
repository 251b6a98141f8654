// Calls the HTTP API of the member that served the page. URLs are relative, so that a reverse proxy
// may serve it under a path.

import { toQuery } from './bytes.js';
import { notice } from './dom.js';
import { sentence } from './format.js';

// Longer than the server's default request timeout, whose error says more than ours.
const TIMEOUT_MS = 15_000;

let authorization;
let askForLogin;
/** While the user logs in again, other requests wait for this promise. */
let pendingLogin = null;

/** Sends this `Authorization` header from now on. Without one, a client certificate may identify the user. */
export const identify = (header) => (authorization = header);

/** Sets the function to call after a 401. It resolves once the user has logged in. */
export const onUnauthenticated = (ask) => (askForLogin = ask);

/** Holds all requests until the user has logged in. */
export const logInAgain = () => (pendingLogin ??= askForLogin().then(() => (pendingLogin = null)));

/** A failed request. `status` is 0 without a response. `outcome` says whether a write was applied. */
export class ApiError extends Error {
  constructor(status, { detail, reason = detail, code, retryable, outcome = 'unknown' }) {
    super(sentence(reason));
    Object.assign(this, { status, code, retryable, outcome });
  }
}

export const noResponse = () => new ApiError(0, { detail: 'the member did not respond' });

/**
 * Returns the response if it is a success. A `signal` replaces the timeout. `login` holds the
 * headers of an attempt to log in. Such a request neither waits for a login nor asks for one. A
 * request with `isImpatient` fails with a 401 instead of waiting.
 */
export async function send(method, path, options = {}) {
  const { query = {}, json, accept = '*/*', timeoutMs = TIMEOUT_MS, signal, login, isImpatient } = options;
  if (pendingLogin && isImpatient) throw new ApiError(401, { detail: 'the user is logging in' });
  if (!login) await pendingLogin;
  const credentials = login ?? (authorization ? { authorization } : {});
  const response = await fetch(path + toQuery(query), {
    method,
    // With this header, a 401 does not make the browser show its own password prompt.
    headers: { 'x-requested-with': 'fetch', accept, ...credentials },
    body: JSON.stringify(json),
    signal: signal === undefined ? AbortSignal.timeout(timeoutMs) : signal,
  }).catch(() => {
    throw noResponse();
  });
  if (response.ok) return response;
  if (response.status === 401 && !login) {
    // The user may have logged in since this request was sent.
    if (credentials.authorization === authorization) logInAgain();
    return send(method, path, options);
  }
  // Only the server itself can vouch that a write was not applied. A proxy's error has no outcome.
  const problem = await response.json().catch(() => null);
  const fallback = { detail: `the response has status ${response.status}` };
  throw new ApiError(response.status, problem?.detail ? problem : fallback);
}

/** Like `send`, and returns the text of the response. */
export async function text(method, path, options) {
  const response = await send(method, path, options);
  return response.text().catch(() => {
    throw noResponse();
  });
}

/** Like `send`, and returns the JSON of the response. */
export const call = async (method, path, options) => parse((await text(method, path, options)) || 'null');

/** Yields the JSON of each line of a response as it arrives. */
export async function* jsonLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read().catch(() => {
      throw noResponse();
    });
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop();
    yield* lines.map(parse);
  }
}

/** Parses JSON. Lease IDs become strings, because they exceed the precision of a number. */
export const parse = (json) => JSON.parse(json.replace(/"lease":(\d+)/g, '"lease":"$1"'));

/** Explains a failed write. `advice` says what to do if its outcome is unknown. */
export function writeFailure(error, advice) {
  return error.outcome === 'not_applied'
    ? notice('error', 'Not applied. ', error.message)
    : notice('warning', `Outcome unknown. ${error.status === 504 ? 'The write timed out.' : error.message} ${advice}`);
}
