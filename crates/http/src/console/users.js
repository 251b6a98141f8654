// Users and roles. A user without the role `root` sees only its own.

import * as api from './api.js';
import { h, notice, patch, table } from './dom.js';
import { follow } from './monitor.js';
import { ACCESS, permissionLink } from './paths.js';
import { readOwnUser, session, toPermission } from './session.js';

async function readAll() {
  const found = await Promise.all(['users', 'roles', 'auth'].map((path) => api.call('GET', `v1/${path}`)));
  const { users, roles, enabled } = Object.assign({}, ...found);
  // The role root is built in, so the list may lack it.
  return { users, enabled, roles: [{ name: 'root', permissions: [] }, ...roles.filter(({ name }) => name !== 'root')] };
}

export function usersView(_parameters, signal) {
  const body = h('div.stack');

  async function load() {
    const { users, roles, enabled = true } = await (session.isAdmin ? readAll() : readOwnUser());
    patch(
      body,
      !enabled && notice('warning', 'Authentication is off, so users and roles have no effect.'),
      !session.isAdmin && notice('warning', 'Only the role root may list all users and roles. These are your own.'),
      card('Users', ['Name', 'Roles', 'Password'], users.map(userRow), 'raftkv user'),
      card('Roles', ['Name', 'Permissions', 'Users'], roles.map((role) => roleRow(role, users)), 'raftkv role'),
    );
  }

  follow(body, load, signal, () => 'Only the role root may list users and roles.');
  return h('div.stack', {}, h('h1', {}, 'Users and roles'), body);
}

function card(title, columns, rows, command) {
  return h(
    'section.card.list',
    {},
    h(
      'div.row',
      {},
      h('h2.grow', {}, title, h('span.muted', {}, rows.length)),
      h('small.muted', {}, 'Change them with ', h('code', {}, command)),
    ),
    rows.length > 0 ? table('table.wraps', columns, rows) : h('p.empty', {}, `No ${title.toLowerCase()}.`),
  );
}

const none = () => h('span.muted', {}, 'none');
const badges = (names) => (names.length > 0 ? names.map((name) => [h('span.badge', {}, name), ' ']) : none());
const row = (name, ...cells) => h('tr', {}, [h('strong', {}, name), ...cells].map((cell) => h('td', {}, cell)));

const userRow = ({ name, roles, has_password }) => row(name, badges(roles), has_password ? 'set' : none());

function roleRow({ name, permissions }, users) {
  const item = (it) => h('div', {}, permissionLink(it, 'keys'), ' ', h('span.muted', {}, ACCESS[it.access]));
  const items = permissions.length > 0 ? permissions.map(toPermission).map(item) : none();
  const members = users.filter(({ roles }) => roles.includes(name)).map((user) => user.name);
  return row(name, name === 'root' ? 'All keys, and administration' : items, badges(members));
}
