// @ts-check
// Displays the plan or the result of `POST /v1/undo`: its counts, its keys, and how each value changes.

import { fromField, toLabel } from './bytes.js';
import { diff } from './diff.js';
import { fill, h, notice } from './dom.js';
import { count, size } from './format.js';
import { revealable } from './mask.js';
import { read } from './monitor.js';

// The differences of this many keys are open from the start.
const OPEN_KEYS_MAX = 3;

/** @typedef {Record<string, number>} Reasons The number of keys for each reason. */
/** @typedef {{ action?: string, reason?: string }} PlannedKey It has a `reason` if it is left out. */
/**
 * @typedef {object} Plan The response of `POST /v1/undo`.
 * @property {number} created
 * @property {number} updated
 * @property {number} deleted
 * @property {number} already_undone
 * @property {boolean} atomic
 * @property {Reasons} excluded
 * @property {Reasons} blocked
 * @property {PlannedKey[]} keys
 */

/**
 * Completes "1 key …" for each reason that the server gives.
 * @type {Record<string, string>}
 */
const REASONS = {
  changed: 'changed by a later write',
  leased: 'with a lease or a TTL',
  too_large: 'over the size limit for values',
  forbidden: 'without write permission',
};
/** @param {string} reason */
const describeReason = (reason) => REASONS[reason] ?? `(${reason})`;

/** @param {Plan} plan */
export const writesOf = ({ created, updated, deleted }) => created + updated + deleted;

/**
 * Adds up the numbers of keys by reason.
 * @param {Reasons} reasons
 */
export const total = (reasons) => Object.values(reasons).reduce((sum, keys) => sum + keys, 0);

/**
 * Returns a sentence for each reason, such as " Skipped 2 keys with a lease or a TTL."
 * @param {string} verb
 * @param {Reasons} reasons
 */
export function describeSkips(verb, reasons) {
  return Object.entries(reasons)
    .map(([reason, keys]) => ` ${verb} ${count(keys, 'key')} ${describeReason(reason)}.`)
    .join('');
}

/** @param {Plan} plan */
export const describeUndone = ({ already_undone: keys }) =>
  keys > 0 && ` ${count(keys, 'key is', 'keys are')} already back in the earlier state.`;

/**
 * Lists the keys that are left out. The server sends only a sample.
 * @param {Plan} plan
 */
export function keyList({ keys, excluded, blocked }) {
  const rows = keys.flatMap((json) =>
    json.reason ? h('div', {}, `skip ${toLabel(fromField(json, 'key'))}: ${describeReason(json.reason)}`) : [],
  );
  return sample(rows, total(excluded) + total(blocked));
}

/**
 * @param {Element[]} rows
 * @param {number} keys
 */
function sample(rows, keys) {
  const more = keys > rows.length && h('div.muted', {}, `… and ${count(keys - rows.length, 'more key')}`);
  return keys > 0 && h('div.undone.mono', { tabindex: 0 }, rows, more);
}

/**
 * Returns the content of the dialog that asks whether to undo `revision`.
 * @param {Plan} plan
 * @param {number} revision
 */
export function previewOf(plan, revision) {
  const writes = plan.keys.filter(({ reason }) => !reason);
  const rows = writes.map((json) => writeRow(json, revision, writes.length <= OPEN_KEYS_MAX));
  return h(
    'div.stack',
    {},
    plan.already_undone > 0 && h('p', {}, describeUndone(plan)),
    keyList(plan),
    sample(rows, writesOf(plan)),
    !plan.atomic && notice('warning', 'This undo is not atomic: clients may see it half done.'),
  );
}

/**
 * Values can be large, so a row reads its key's change only when it opens.
 * @param {PlannedKey} json
 * @param {number} revision
 * @param {boolean} open
 */
function writeRow(json, revision, open) {
  const key = fromField(json, 'key');
  const body = h('div');
  const row = h('details', { open }, h('summary', {}, `${json.action} ${toLabel(key)}`), body);
  const show = () => difference(key, revision).catch((error) => notice('error', error.message));
  row.addEventListener('toggle', async () => row.open && fill(body, await show()));
  return row;
}

/**
 * @param {string} key
 * @param {number} revision
 */
async function difference(key, revision) {
  const { changes } = await read('v1/history', { key, since: revision - 1, at: revision, limit: 1 });
  const [now, earlier] = [changes[0], changes[0].prev].map((json) => (json?.version ? fromField(json, 'value') : null));
  const sizes = [now, earlier].map((value) => (value === null ? 'missing' : size(value.length)));
  return [h('p.muted', {}, sizes.join(' → ')), revealable(diff(now, earlier))];
}
