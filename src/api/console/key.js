// One key: shows its value, and creates, edits or deletes it.
//
// Every write is a transaction that compares the revision which the user has seen. So it never
// overwrites another client's change, and it is safe to repeat after an unknown outcome.

import * as api from './api.js';
import { fromField, fromHex, fromLabel, fromText, toArray, toHex, toHexDump, toLabel, toText } from './bytes.js';
import { button, confirm, download, facts, field, fill, form, h, notice, showOutcome } from './dom.js';
import { duration, indentJson, integer, size } from './format.js';
import { historyCard } from './history.js';
import { breadcrumbs, keysView, link, parentOf, staleNotice } from './keys.js';
import { monitor, read } from './monitor.js';
import { keyRange, may } from './session.js';
import { deletedNotice } from './undo.js';

// Browsers take seconds to lay out more.
const SHOWN_BYTES_MAX = 256 * 1024;
// A text area changes line ends, and hides other control characters.
const CONTROL = /[\0-\x08\x0b-\x1f\x7f]/;

const toEntry = (json) => json && { ...json, value: fromField(json, 'value') };

/** Runs `operation` if the key is still at `revision`; 0 means missing. Otherwise returns the key as it is. */
async function compareAndSet(key, revision, operation, fields = {}) {
  const target = { key_base64: btoa(key) };
  const json = {
    if: [{ ...target, mod_revision: revision }],
    then: [{ [operation]: { ...target, ...fields } }],
    else: [{ get: target }],
  };
  const { succeeded, results, revision: written } = await api.call('POST', 'v1/txn', { json });
  return { succeeded, written, current: toEntry(results[0].get?.kvs[0]) };
}

const changedNotice = () => notice('error', 'Not applied. The key has changed since you opened it.');

export function keyView({ key, format }, signal) {
  if (!key) return keysView({}, signal);
  const [actions, result, body] = [h('div.actions'), h('div', { role: 'status' }), h('div.stack')];

  async function load() {
    try {
      const { kvs, isStale } = await read('v1/kv', { key });
      const entry = toEntry(kvs[0]);
      const mayWrite = may('write', keyRange(key));
      const history = historyCard(key, mayWrite && ((version) => revert(entry, version)));
      if (!entry) {
        fill(actions, mayWrite && h('a.button.primary', { href: link('new', { prefix: key }) }, 'Create'));
        return fill(
          body,
          isStale && staleNotice(),
          h('section.card', {}, h('p.empty', {}, 'This key does not exist.')),
          history,
        );
      }
      fill(
        actions,
        button('Download', () => download('value.bin', toArray(entry.value))),
        mayWrite && button('Delete', () => remove(entry), 'danger'),
        mayWrite && h('a.button.primary', { href: link('edit', { key }) }, 'Edit'),
      );
      fill(
        body,
        isStale && staleNotice(),
        h('section.card', {}, details(entry, isStale)),
        valueCard(key, entry.value, format),
        history,
      );
    } catch (error) {
      fill(body, notice('error', error.message));
    }
  }

  async function remove({ mod_revision }) {
    if (!(await confirm('Delete this key?', h('code', {}, toLabel(key)), 'Delete key'))) return;
    try {
      const { succeeded, written } = await compareAndSet(key, mod_revision, 'delete');
      showOutcome(result, toLabel(key), succeeded ? deletedNotice('Deleted.', { key }, written, load) : changedNotice());
      await load();
    } catch (error) {
      showOutcome(
        result,
        toLabel(key),
        api.writeFailure(error, 'The key may still be deleted. It is safe to try again.'),
      );
    }
  }

  /** Replaces the current `entry` with an earlier `version`. Either may be missing. */
  async function revert(entry, version) {
    const text = [
      version ? 'This writes the earlier value again.' : 'The key did not exist before, so this deletes it.',
      [entry, version].some((side) => side && side.lease !== '0') &&
        ' One of the versions has a lease or a TTL, so the key may be a lock. A key without one never expires.',
    ];
    if (!(await confirm('Revert this key?', text, 'Revert key', 'primary'))) return;
    try {
      const write = version ? ['put', { value_base64: btoa(version.value), keep_ttl: version.lease !== '0' }] : ['delete'];
      const { succeeded } = await compareAndSet(key, entry?.mod_revision ?? 0, ...write);
      showOutcome(result, toLabel(key), succeeded ? notice('ok', 'Reverted.') : changedNotice());
      await load();
    } catch (error) {
      showOutcome(result, toLabel(key), api.writeFailure(error, 'The key may still change. It is safe to try again.'));
    }
  }

  monitor.addEventListener('change', () => monitor.isConnected && load(), { signal });
  load();
  return h('div.stack', {}, h('div.row', {}, breadcrumbs(key), actions), result, body);
}

function details({ value, mod_revision, create_revision, version, lease }, isStale) {
  const ttl = h('span', {}, lease === '0' ? 'none' : isStale ? 'unknown' : '…');
  if (lease !== '0' && !isStale) {
    api.call('GET', `v1/leases/${lease}`, { query: { ttl_only: true } }).then(
      ({ left_ms, ttl_ms }) => fill(ttl, `${duration(left_ms / 1000)} left of ${duration(ttl_ms / 1000)}`),
      (error) => fill(ttl, error.status === 404 ? 'expired' : 'unknown'),
    );
  }
  return facts({
    Revision: integer(mod_revision),
    'Created at': integer(create_revision),
    Version: integer(version),
    Size: size(value.length),
    TTL: ttl,
  });
}

/** Returns the formats that suit a value, the best one first. Each has a function that returns its text. */
function formatsOf(value) {
  const text = toText(value);
  const json = text !== null && value.length <= SHOWN_BYTES_MAX ? indentJson(text) : null;
  const start = value.slice(0, SHOWN_BYTES_MAX);
  const formats = {
    text: () =>
      text === null || CONTROL.test(text) ? start.split('\n').map(toLabel).join('\n') : text.slice(0, SHOWN_BYTES_MAX),
    json: json !== null && (() => json),
    hex: () => toHexDump(start),
  };
  return { formats, best: text === null ? 'hex' : json?.includes('\n') ? 'json' : 'text' };
}

function valueCard(key, value, wanted) {
  const { formats, best } = formatsOf(value);
  const format = Object.hasOwn(formats, wanted) && formats[wanted] ? wanted : best;
  const tab = ([name, label]) =>
    formats[name] &&
    h('a', { href: link('key', { key, format: name }), 'aria-current': name === format && 'true' }, label);
  return h(
    'section.card',
    {},
    h(
      'div.row',
      {},
      h('h2.grow', {}, 'Value'),
      h('nav.tabs', { 'aria-label': 'Format' }, Object.entries({ text: 'Text', json: 'JSON', hex: 'Hex' }).map(tab)),
    ),
    value === ''
      ? h('p.empty', {}, 'The value is empty.')
      : h(`pre.value.${format}`, { tabindex: 0 }, formats[format]()),
    value.length > SHOWN_BYTES_MAX &&
      h('small.muted', {}, `This is the first ${size(SHOWN_BYTES_MAX)}. Download the value to see all of it.`),
  );
}

export const newKeyView = ({ prefix = '' }) => h('div.stack', {}, h('h1', {}, 'New key'), editor(prefix, null));

export function editKeyView({ key }) {
  if (!key) return newKeyView({});
  const body = h('div.stack');
  read('v1/kv', { key }).then(
    ({ kvs, isStale }) => fill(body, isStale && staleNotice(), editor(key, toEntry(kvs[0]))),
    (error) => fill(body, notice('error', error.message)),
  );
  return h('div.stack', {}, h('div.row', {}, breadcrumbs(key)), body);
}

/** Creates the form for an existing `entry`, or for a new key if there is none. */
function editor(key, entry) {
  const text = toText(entry?.value ?? '');
  const isBinary = text === null || CONTROL.test(text);
  const name = h('input.mono', {
    value: toLabel(key),
    oninput: () => fill(result),
    required: true,
    spellcheck: 'false',
    autocapitalize: 'none',
  });
  const value = h('textarea.mono', { rows: 14, spellcheck: 'false' }, isBinary ? toHex(entry.value) : text);
  const isHex = h('input', { type: 'checkbox', checked: isBinary, oninput: convert });
  const ttl = h('input', {
    placeholder: entry && entry.lease !== '0' ? 'unchanged' : 'none',
    pattern: '([0-9]+(ms|s|m|h|d))+',
  });
  const result = h('div.stack', { role: 'alert' });

  /** Converts the value when the checkbox changes, or reverts the checkbox if that would lose bytes. */
  function convert() {
    if (isHex.checked) return (value.value = toHex(fromText(value.value)));
    const bytes = fromHex(value.value);
    const converted = bytes === null ? null : toText(bytes);
    if (converted === null || CONTROL.test(converted)) {
      isHex.checked = true;
      return fill(result, notice('error', 'These bytes are not plain text, so edit them as hex.'));
    }
    value.value = converted;
    fill(result);
  }

  async function save(target, revision) {
    const bytes = isHex.checked ? fromHex(value.value) : fromText(value.value);
    if (bytes === null) return fill(result, notice('error', 'Write two hex digits for each byte.'));
    const expiry = ttl.value ? { ttl: ttl.value } : { keep_ttl: true };
    fill(result);
    try {
      const { succeeded, current } = await compareAndSet(target, revision, 'put', {
        value_base64: btoa(bytes),
        ...expiry,
      });
      if (!succeeded)
        return showOutcome(
          result,
          toLabel(target),
          conflict(current, revision, bytes, () => save(target, current?.mod_revision ?? 0)),
        );
      // The user may have left while the write was waiting.
      if (result.isConnected) location.hash = link('key', { key: target });
    } catch (error) {
      showOutcome(
        result,
        toLabel(target),
        api.writeFailure(error, 'The value may still be saved. It is safe to save again.'),
      );
    }
  }

  return form(
    'form.card.stack',
    () => save(entry ? key : fromLabel(name.value), entry?.mod_revision ?? 0),
    !entry && field('Key', name, 'Write \\xNN for any byte, and \\\\ for a backslash.'),
    field('Value', value),
    h('label.row', {}, isHex, 'Edit as hex'),
    field('TTL', ttl, 'Deletes the key after this time, for example 30s or 1h30m.'),
    result,
    h(
      'div.actions',
      {},
      h('a.button', { href: entry ? link('key', { key }) : link('keys', { prefix: parentOf(key) }) }, 'Cancel'),
      h('button.primary', {}, 'Save'),
    ),
  );
}

/** Shows the change that the user has not seen, and offers to overwrite it. */
function conflict(current, expectedRevision, ownValue, overwrite) {
  if (!current) return notice('error', 'Not applied. The key has been deleted. ', button('Create it again', overwrite));
  const { formats, best } = formatsOf(current.value);
  const revision = integer(current.mod_revision);
  const message =
    current.value === ownValue
      ? `Not applied, but the key already has this value, since revision ${revision}.`
      : expectedRevision === 0
        ? 'Not applied. This key already exists, with this value.'
        : `Not applied. Another client wrote this value at revision ${revision}.`;
  return notice(
    'error',
    h('p', {}, message),
    h(`pre.value.${best}`, { tabindex: 0 }, formats[best]()),
    button('Overwrite it', overwrite, 'danger'),
  );
}
