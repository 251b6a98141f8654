// Who is logged in, and what that user may do, as the server reports it. The server enforces the
// permissions. The console reads them only to offer what will work.

import * as api from './api.js';
import { fromField, fromText } from './bytes.js';

const STORAGE_KEY = 'raftkv.session';
const WARNING_KEY = 'raftkv.logout-warning';
const WHOAMI = 'v1/auth/whoami';
const WRONG_PASSWORD = 'the user name or the password is wrong';

/** Dispatches `change` when the user or the user's permissions have changed. */
export const session = Object.assign(new EventTarget(), {
  /** The user's name, or null while authentication is off. */
  user: null,
  isAdmin: false,
  /** The user's permissions, or null if they are unlimited or not known yet. */
  permissions: null,
  /** Whether this tab has logged in, with a password or a certificate. */
  hasLogin: false,
});

export async function isAuthEnabled() {
  const { enabled } = await api.call('GET', 'v1/auth', { query: { consistency: 'stale' }, login: {} });
  return enabled;
}

/** Continues the session of this tab. Returns false if the user must log in. */
export async function resume() {
  if (!(await isAuthEnabled())) return true;
  const stored = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  api.identify(stored?.authorization);
  session.hasLogin = stored !== null;
  return session.hasLogin;
}

export async function logIn(user, password) {
  try {
    const { token } = await api.call('POST', 'v1/auth/tokens', { json: { user, password }, login: {} });
    await beginAndRemember({ authorization: `Bearer ${token}` });
  } catch (error) {
    if (error.status === 401) throw new api.ApiError(401, { detail: WRONG_PASSWORD });
    if (error.status !== 503 && error.status !== 504) throw error;
    await logInWithoutQuorum(user, password);
  }
}

/** A token needs a quorum, but a member can check a password alone. The password stays in memory. */
async function logInWithoutQuorum(user, password) {
  try {
    await begin({ authorization: `Basic ${btoa(fromText(`${user}:${password}`))}` });
  } catch (error) {
    if (error.status === 401) throw new api.ApiError(401, { detail: WRONG_PASSWORD });
    // Only after a mismatch does the member need a leader, to ask whether the password has changed.
    if (error.code !== 'unavailable') throw error;
    const advice = 'You can log in without a quorum, but this member may have missed a recent change of the password';
    throw new api.ApiError(401, { detail: `${WRONG_PASSWORD}, as far as this member knows. ${advice}` });
  }
}

/** Drops the login after an operator has turned authentication off. */
export async function continueWithoutLogin() {
  await begin({});
  session.hasLogin = false;
  sessionStorage.removeItem(STORAGE_KEY);
}

export const logInWithCertificate = () => beginAndRemember({});

/** Revokes the token, and reloads the page, which also drops all data that the user has seen. */
export async function logOut() {
  const authorization = JSON.parse(sessionStorage.getItem(STORAGE_KEY))?.authorization;
  sessionStorage.clear();
  try {
    if (authorization) await api.send('DELETE', 'v1/auth/tokens', { login: { authorization } });
  } catch (error) {
    const warning = `Your token was not revoked, and expires after an hour without use. ${error.message}`;
    if (error.status !== 401) sessionStorage.setItem(WARNING_KEY, warning);
  }
  location.reload();
}

/** Returns why the last logout has not revoked its token, or undefined. It is reported once. */
export function takeLogoutWarning() {
  const warning = sessionStorage.getItem(WARNING_KEY) ?? undefined;
  sessionStorage.removeItem(WARNING_KEY);
  return warning;
}

async function beginAndRemember(login) {
  await begin(login);
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(login));
}

/** Checks the headers of a login, and uses them from now on. */
async function begin(login) {
  const whoami = await api.call('GET', WHOAMI, { login });
  api.identify(login.authorization);
  session.hasLogin = true;
  update(whoami);
}

/** Asks the member who the user is. If the member cannot answer, the last answer stays. */
export async function refreshSession() {
  try {
    update(await api.call('GET', WHOAMI));
  } catch (error) {
    if (!(error instanceof api.ApiError)) throw error;
    // The user of a client certificate has been deleted. The banner reports all other failures.
    if (error.status === 403 || (await isLoginUnconfirmed(error))) await api.logInAgain();
  }
}

/**
 * A member asks the leader before it rejects a login, so without a quorum it responds with a 503.
 * Unlike an overloaded member, it still answers a request that has no login.
 */
async function isLoginUnconfirmed(error) {
  return session.hasLogin && error.code === 'unavailable' && isAuthEnabled().catch(() => false);
}

function update({ user = null, is_root: isAdmin, permissions }) {
  const describe = () => JSON.stringify([session.user, session.isAdmin, session.permissions]);
  const before = describe();
  Object.assign(session, { user, isAdmin, permissions: isAdmin ? null : permissions.map(toPermission) });
  if (describe() !== before) session.dispatchEvent(new Event('change'));
}

/** Returns the user and its roles, in the form of the lists of all users and roles. */
export async function readOwnUser() {
  const user = await api.call('GET', `v1/users/${encodeURIComponent(session.user)}`);
  const roles = await Promise.all(user.roles.map((role) => api.call('GET', `v1/roles/${encodeURIComponent(role)}`)));
  return { users: [user], roles };
}

export function toPermission(json) {
  const read = (name) => (name in json || `${name}_base64` in json ? fromField(json, name) : null);
  const key = read('key');
  const prefix = read('prefix');
  const permission = { access: json.access, key, prefix };
  if (key !== null) return { ...permission, ...keyRange(key) };
  if (prefix !== null) return { ...permission, ...prefixRange(prefix) };
  return { ...permission, start: read('start') ?? '', end: read('end') ?? END_OF_KEYS };
}

// Greater than every key, because bytes are below 0x100.
export const END_OF_KEYS = '\u0100';

export const keyRange = (key) => ({ start: key, end: `${key}\0` });

/** Returns the range of the keys with a prefix. For `app/`, it ends before `app0`. */
export function prefixRange(prefix) {
  const stem = prefix.replace(/\xff+$/, '');
  if (stem === '') return { start: prefix, end: END_OF_KEYS };
  const nextByte = String.fromCharCode(stem.at(-1).charCodeAt(0) + 1);
  return { start: prefix, end: stem.slice(0, -1) + nextByte };
}

/** Returns whether the permissions for `access`, read or write, cover a whole range. */
export function may(access, { start, end }) {
  if (session.permissions === null) return true;
  const granted = session.permissions.filter((permission) => permission.access.includes(access));
  const first = granted.find((permission) => permission.start <= start && start < permission.end);
  if (!first) return false;
  // Other permissions may cover the rest of the range.
  return end <= first.end || may(access, { start: first.end, end });
}
