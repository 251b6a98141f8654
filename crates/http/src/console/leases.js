// Leases, their keys, and the locks that they hold or wait for.

import * as api from './api.js';
import { fromField, toLabel, toLine } from './bytes.js';
import { button, confirm, facts, h, notice, patch, showOutcome, table } from './dom.js';
import { count, duration, integer } from './format.js';
import { masked } from './mask.js';
import { follow } from './monitor.js';
import { link } from './paths.js';
import { session } from './session.js';

const PAGE_LEASES = 50;
const LOCKS_MAX = 50;
const QUEUE_MAX = 1000;
const DESCRIPTION_BYTES_MAX = 200;
// The keys that a row of the list shows, and that the page of a lease shows.
const ROW_KEYS_MAX = 3;
const KEYS_MAX = 500;

export const leaseLink = (id) => h('a', { href: link('lease', { id }) }, id);
const keyLink = (key) => h('div', {}, h('a.mono', { href: link('key', { key }) }, toLabel(key)));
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

export function leasesView({ offset }, signal) {
  const body = h('div.stack');

  async function load() {
    // The IDs stay strings, because they exceed the precision of a number. They are sorted, because
    // the server's order, by deadline, changes with each renewal.
    const ids = ((await api.text('GET', 'v1/leases')).match(/\d+/g) ?? []).sort();
    // Leases may have ended since the link to this page was made.
    const lastPage = Math.floor((ids.length - 1) / PAGE_LEASES) * PAGE_LEASES;
    const first = Math.max(0, Math.min(Number(offset) || 0, lastPage));
    const page = ids.slice(first, first + PAGE_LEASES);
    const leases = (await Promise.all(page.map((id) => readLease(id)))).filter(Boolean);
    const { locks } = await api.call('GET', 'v1/locks');
    const isPaged = page.length < ids.length;
    const range = `${integer(first + 1)}–${integer(first + page.length)} of ${integer(ids.length)}`;
    const to = (offset, label) => h('a.button.small', { href: link('leases', { offset }) }, label);
    patch(
      body,
      await locksCard(locks.map((json) => fromField(json, 'name'))),
      h(
        'section.card.list',
        {},
        h(
          'div.row',
          {},
          h('h2.grow', {}, 'Leases', h('span.muted', {}, page.length > 0 && (isPaged ? range : ids.length))),
          first > 0 && to(Math.max(0, first - PAGE_LEASES), 'Previous'),
          first + PAGE_LEASES < ids.length && to(first + PAGE_LEASES, 'Next'),
        ),
        leases.length > 0
          ? table('table.wraps', ['ID', 'TTL', 'Keys'], leases.map(row))
          : h('p.empty', {}, 'No leases. A key with its own TTL appears only under Keys.'),
      ),
    );
  }

  const denied = () => `The user ${session.user} may not list leases, because some have keys that the user may not read.`;
  follow(body, load, signal, denied);
  return h('div.stack', {}, h('h1', {}, 'Leases and locks'), body);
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

export function leaseView({ id = '' }, signal) {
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
      await locksCard(lockNames(lease)),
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

/** A lease joins the queue of a lock with the key `NAME/<lease ID in hex>`. */
function lockNames({ lease, keys }) {
  const suffix = `/${BigInt.asIntN(64, BigInt(lease)).toString(16)}`;
  return keys.filter((key) => key.endsWith(suffix)).map((key) => key.slice(0, -suffix.length));
}

async function locksCard(names) {
  if (names.length === 0) return null;
  const note = names.length > LOCKS_MAX && `the first ${LOCKS_MAX} of ${integer(names.length)}`;
  return h(
    'section.card.list',
    {},
    h('div.row', {}, h('h2', {}, 'Locks', h('span.muted', {}, note))),
    table('table.locks.wraps', ['Name', 'Holder', 'Waiting'], await Promise.all(names.slice(0, LOCKS_MAX).map(lockRow))),
  );
}

/** Shows how a client describes itself, and its lease. An ordinary key under the name blocks the lock, too. */
function queueEntry(json) {
  if (json.lease === '0') return keyLink(fromField(json, 'key'));
  const value = fromField(json, 'value');
  const description = toLine(value.slice(0, DESCRIPTION_BYTES_MAX)) + (value.length > DESCRIPTION_BYTES_MAX ? '…' : '');
  return [value && h('div', {}, masked(description)), h('div', {}, leaseLink(json.lease))];
}

/** The oldest key of the queue holds the lock. */
async function lockRow(name) {
  const prefix = `${name}/`;
  const row = (...cells) => h('tr', {}, h('td.mono', {}, h('a', { href: link('keys', { prefix }) }, toLabel(name))), cells);
  const unknown = (reason) => row(h('td.muted', { colspan: 2 }, reason));
  try {
    const { kvs, cursor } = await api.call('GET', 'v1/kv', { query: { prefix, limit: QUEUE_MAX } });
    if (cursor) return unknown('The queue is too long to show.');
    const [holder, ...waiting] = kvs.sort((one, other) => one.create_revision - other.create_revision).map(queueEntry);
    return row(h('td', {}, holder), h('td', {}, waiting.length > 0 ? waiting : h('span.muted', {}, 'none')));
  } catch (error) {
    if (error.status === 403) return unknown('You may not read the queue.');
    throw error;
  }
}
