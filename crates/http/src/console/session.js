// Who is logged in, and what that user may do. The server enforces the permissions. The console
// reads them only to offer what will work.

import * as api from './api.js';
import { fromField, fromText } from './bytes.js';

const STORAGE_KEY = 'raftkv.session';
const WARNING_KEY = 'raftkv.logout-warning';

export const session = {
  /** The user's name, if there was a login with a password. */
  user: null,
  isAdmin: true,
  /** The user's permissions, or null if they are unlimited or unknown. */
  permissions: null,
};

/** Continues the session of this tab. Returns false if the user must log in. */
export async function resume() {
  const { enabled } = await api.call('GET', 'v1/auth', { query: { consistency: 'stale' } });
  if (!enabled) return true;
  const stored = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  if (stored) begin(stored);
  return stored !== null;
}

export async function logIn(user, password) {
  try {
    const { token } = await api.call('POST', 'v1/auth/tokens', { json: { user, password }, login: {} });
    remember({ user, authorization: `Bearer ${token}` });
  } catch (error) {
    if (error.status !== 503 && error.status !== 504) throw error;
    // A token needs a quorum, but a member can check a password alone. It is never stored.
    const authorization = `Basic ${btoa(fromText(`${user}:${password}`))}`;
    await api.send('GET', 'v1/positions', { login: { authorization } });
    begin({ user, authorization });
  }
}

export async function logInWithCertificate() {
  await api.send('GET', 'v1/positions', { login: {} });
  remember({});
}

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

function remember(login) {
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(login));
  begin(login);
}

function begin({ user = null, authorization = null }) {
  api.identify(authorization);
  Object.assign(session, { user, isAdmin: user === null, permissions: null });
}

/** Reads the user's roles. This needs a quorum. */
export async function loadPermissions() {
  if (session.user === null) return;
  const { users, roles } = await readOwnUser();
  session.isAdmin = users[0].roles.includes('root');
  session.permissions = session.isAdmin ? null : roles.flatMap((role) => role.permissions).map(toPermission);
}

/** Returns the user and its roles, in the form of the lists of all users and roles. */
export async function readOwnUser() {
  const user = await api.call('GET', `v1/users/${encodeURIComponent(session.user)}`);
  const roles = await Promise.all(user.roles.map((role) => api.call('GET', `v1/roles/${encodeURIComponent(role)}`)));
  return { users: [user], roles };
}

export function toPermission(json) {
  const read = (name) => (name in json || `${name}_base64` in json ? fromField(json, name) : null);
  const [key, prefix] = [read('key'), read('prefix')];
  const range = key !== null ? keyRange(key) : prefix !== null ? prefixRange(prefix) : null;
  return { access: json.access, key, prefix, ...(range ?? { start: read('start') ?? '', end: read('end') ?? LAST }) };
}

// Greater than every key, because bytes are below 0x100.
export const LAST = '\u0100';

export const keyRange = (key) => ({ start: key, end: `${key}\0` });

export function prefixRange(prefix) {
  const stem = prefix.replace(/\xff+$/, '');
  return { start: prefix, end: stem ? stem.slice(0, -1) + String.fromCharCode(stem.at(-1).charCodeAt(0) + 1) : LAST };
}

/** Returns whether the permissions for `access`, read or write, cover a whole range. */
export function may(access, { start, end }) {
  if (session.permissions === null) return true;
  const next = session.permissions.find((it) => it.access.includes(access) && it.start <= start && start < it.end);
  return next !== undefined && (end <= next.end || may(access, { start: next.end, end }));
}
