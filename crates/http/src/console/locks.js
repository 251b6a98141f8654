// @ts-check
// The table of locks, with the holder and the waiters of each.

import * as api from './api.js';
import { fromField, toLabel } from './bytes.js';
import { h, table } from './dom.js';
import { keyLink, leaseLink, link, paginate } from './paths.js';
import { preview } from './value.js';

const QUEUE_MAX = 1000;
const DESCRIPTION_BYTES_MAX = 200;

/** @typedef {{ lease: string, create_revision: number }} QueueEntry A key of a queue, as `/v1/kv` lists it. */

/**
 * Returns the locks that a lease holds or waits for. It joins a queue with the key `NAME/<lease ID in hex>`.
 * @param {{ lease: string, keys: string[] }} lease
 * @returns {string[]}
 */
export function lockNames({ lease, keys }) {
  const suffix = `/${BigInt.asIntN(64, BigInt(lease)).toString(16)}`;
  return keys.filter((key) => key.endsWith(suffix)).map((key) => key.slice(0, -suffix.length));
}

/**
 * Draws the page of the locks that the `parameters` of a `view` select.
 * @param {string[]} names
 * @param {string} view
 * @param {{ lock?: string, locks_offset?: string }} parameters `lock` is a part of the name.
 * @returns {Promise<Element | null>}
 */
export async function locksCard(names, view, parameters) {
  const { lock = '' } = parameters;
  if (names.length === 0 && !lock) return null;
  const matches = names.filter((name) => name.toLowerCase().includes(lock.toLowerCase()));
  const { page, heading } = paginate('Locks', matches, view, parameters, 'locks_offset');
  if (page.length === 0) return h('section.card.list', {}, heading, h('p.empty', {}, 'No lock name matches.'));
  return h(
    'section.card.list',
    {},
    heading,
    h('p.muted', {}, "To release a stuck lock, open its holder's lease and revoke it."),
    table('table.locks.wraps', ['Name', 'Holder', 'Waiting'], await Promise.all(page.map(lockRow))),
  );
}

/**
 * The oldest key of the queue holds the lock.
 * @param {string} name
 * @returns {Promise<Element>}
 */
async function lockRow(name) {
  const prefix = `${name}/`;
  const nameCell = h('td.mono', {}, h('a', { href: link('keys', { prefix }) }, toLabel(name)));
  /** @param {string} reason */
  const unknown = (reason) => h('tr', {}, nameCell, h('td.muted', { colspan: 2 }, reason));
  try {
    /** @type {{ kvs: QueueEntry[], cursor?: string }} */
    const { kvs, cursor } = await api.call('GET', 'v1/kv', { query: { prefix, limit: QUEUE_MAX } });
    if (cursor) return unknown('The queue is too long to show.');
    const [holder, ...waiting] = kvs.sort((one, other) => one.create_revision - other.create_revision).map(queueEntry);
    return h('tr', {}, nameCell, h('td', {}, holder), h('td', {}, waiting.length > 0 ? waiting : h('span.muted', {}, 'none')));
  } catch (error) {
    if (/** @type {{ status?: number }} */ (error).status === 403) return unknown('You may not read the queue.');
    throw error;
  }
}

/**
 * Shows how a client describes itself, and its lease. An ordinary key under the name blocks the lock, too.
 * @param {QueueEntry} json
 * @returns {Element[]}
 */
function queueEntry(json) {
  if (json.lease === '0') return [keyLink(fromField(json, 'key'))];
  const value = fromField(json, 'value');
  return [
    h('div', {}, value && preview(value.slice(0, DESCRIPTION_BYTES_MAX), value.length)),
    h('div', {}, leaseLink(json.lease)),
  ];
}
