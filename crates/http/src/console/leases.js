// The list of leases and locks, and the page of one lease.

import * as api from './api.js';
import { fromField } from './bytes.js';
import { button, confirm, facts, h, notice, patch, showOutcome, table } from './dom.js';
import { count, duration, integer } from './format.js';
import { lockNames, locksCard } from './locks.js';
import { follow } from './monitor.js';
import { keyLink, leaseLink, link, paginate, parameterForm } from './paths.js';
import { session } from './session.js';

// The keys that a row of the list shows, and that the page of a lease shows.
const ROW_KEYS_MAX = 3;
const KEYS_MAX = 500;

export const timeLeft = ({ left_ms, ttl_ms }) => `${duration(left_ms / 1000)} left of ${duration(ttl_ms / 1000)}`;

/** Returns null if the lease has ended. */
export async function readLease(id, query) {
  try {
    const lease = await api.call('GET', `v1/leases/${id}`, { query });
    return { ...lease, keys: lease.keys.map((json) => fromField(json, 'key')) };
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

export function leasesView(parameters, signal) {
  const body = h('div.stack.loading');

  async function load() {
    patch(body, await Promise.all([allLocksCard(parameters), leasesCard(parameters)]));
  }

  const denied = () => `The user ${session.user} may not list leases, because some have keys that the user may not read.`;
  follow(body, load, signal, denied);
  const search = parameterForm('leases', { lock: parameters.lock }, 'lock', 'Part of a lock name', 'Search');
  return h('div.stack', {}, h('div.row', {}, h('h1.breadcrumbs', {}, 'Leases and locks'), search), body);
}

async function allLocksCard(parameters) {
  const { locks } = await api.call('GET', 'v1/locks');
  const names = locks.map((json) => fromField(json, 'name'));
  return locksCard(names, 'leases', parameters);
}

async function leasesCard(parameters) {
  // The IDs stay strings, because they exceed the precision of a number. They are sorted, because
  // the server's order, by deadline, changes with each renewal.
  const ids = ((await api.text('GET', 'v1/leases')).match(/\d+/g) ?? []).sort();
  const { page, heading } = paginate('Leases', ids, 'leases', parameters, 'offset');
  const leases = (await Promise.all(page.map((id) => readLease(id)))).filter(Boolean);
  return h(
    'section.card.list',
    {},
    heading,
    leases.length > 0
      ? table('table.wraps', ['ID', 'TTL', 'Keys'], leases.map(row))
      : h('p.empty', {}, 'No leases. A key with its own TTL appears only under Keys.'),
  );
}

function row(lease) {
  const { keys } = lease;
  return h(
    'tr',
    {},
    h('td', {}, leaseLink(lease.lease), lease.owner && h('div.muted', {}, lease.owner)),
    h('td', {}, timeLeft(lease), h('meter', { value: lease.left_ms, max: lease.ttl_ms, 'aria-hidden': 'true' })),
    h('td', {}, keyLinks(keys, ROW_KEYS_MAX)),
  );
}

function keyLinks(keys, max) {
  if (keys.length === 0) return h('span.muted', {}, 'none');
  return [keys.slice(0, max).map(keyLink), keys.length > max && h('span.muted', {}, `and ${integer(keys.length - max)} more`)];
}

export function leaseView(parameters, signal) {
  const { id = '' } = parameters;
  if (!/^\d+$/.test(id)) return leasesView({}, signal);
  const actions = h('div.actions');
  const result = h('div', { role: 'status' });
  const body = h('div.stack');

  async function load() {
    const lease = await readLease(id);
    patch(actions, lease && button('Revoke', () => revoke(lease), 'danger'));
    if (!lease) return patch(body, h('section.card', {}, h('p.empty', {}, 'This lease has ended, or never existed.')));
    patch(
      body,
      h('section.card', {}, facts({ TTL: timeLeft(lease), Keys: integer(lease.keys.length), Owner: lease.owner })),
      await locksCard(lockNames(lease), 'lease', parameters),
      h('section.card', {}, h('h2', {}, 'Keys'), keyLinks(lease.keys, KEYS_MAX)),
    );
  }

  async function revoke({ keys }) {
    const effect = `This deletes ${count(keys.length, 'key')} and releases the lease's locks, even if their holder still runs.`;
    if (!(await confirm('Revoke this lease?', effect, 'Revoke lease'))) return;
    try {
      await api.send('DELETE', `v1/leases/${id}`);
      showOutcome(result, id, notice('ok', 'Revoked.'));
    } catch (error) {
      showOutcome(result, id, api.writeFailure(error, 'It is safe to try again.'));
    }
  }

  follow(body, load, signal, () => `The user ${session.user} may not read all keys of this lease.`);
  const heading = h('h1.breadcrumbs', {}, h('a', { href: link('leases') }, 'Leases'), h('span', {}, id));
  return h('div.stack', {}, h('div.row', {}, heading, actions), result, body);
}
