// Creates or edits a key.
//
// Every write is a transaction that compares the revision which the user has seen. So it never
// overwrites another client's change, and it is safe to repeat after an unknown outcome. It
// writes the text that the form shows.

import * as api from './api.js';
import { fromField, fromHex, fromLabel, fromText, toHex, toLabel, toText } from './bytes.js';
import { button, confirm, field, fill, form, h, notice, showOutcome } from './dom.js';
import { compactJson, indentJson, integer, jsonError } from './format.js';
import { masked, revealable } from './mask.js';
import { read } from './monitor.js';
import { breadcrumbs, link, parentOf, staleNotice } from './paths.js';
import { hasLease, isJsonDocument, isPlain, usesCrlf, valueBlock } from './value.js';

/** Returns whether the page has an editor with changes that are not saved. */
export const hasUnsavedEdit = () => document.querySelector('form.unsaved') !== null;

export const toEntry = (json) => json && { ...json, value: fromField(json, 'value') };

/** Runs `operation` if the key is still at `revision`; 0 means missing. Otherwise returns the key as it is. */
export async function compareAndSet(key, revision, operation, fields = {}) {
  const target = { key_base64: btoa(key) };
  const json = {
    if: [{ ...target, mod_revision: revision }],
    then: [{ [operation]: { ...target, ...fields } }],
    else: [{ get: target }],
  };
  const { succeeded, results, revision: written } = await api.call('POST', 'v1/txn', { json });
  return { succeeded, written, current: toEntry(results[0].get?.kvs[0]) };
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
  const isBinary = !isPlain(text);
  const wasJson = isJsonDocument(text);
  let hasCrlf = !isBinary && usesCrlf(text);
  const name = h('input.mono', {
    value: toLabel(key),
    oninput() {
      fill(result);
      showTtlOf(null);
    },
    required: true,
    spellcheck: 'false',
    autocapitalize: 'none',
  });
  const value = h('textarea.mono', { rows: 14, spellcheck: 'false' });
  value.value = isBinary ? toHex(entry.value) : text;
  const isHex = h('input', { type: 'checkbox', checked: isBinary, oninput: convert });
  const ttl = h('input', { pattern: '([0-9]+(ms|s|m|h|d))+' });
  const removesTtl = h('input', { type: 'checkbox', oninput: () => (ttl.disabled = removesTtl.checked) });
  const removesTtlRow = h('label.row', {}, removesTtl, 'Never expire');
  const result = h('div.stack', { role: 'alert' });
  /** Whether the key had a TTL or a lease when the user last saw it, in the form or in a conflict. */
  let hasTtl;
  showTtlOf(entry);

  const syntax = h('div', { role: 'status' });
  const layouts = h(
    'div.actions',
    {},
    button('Indent JSON', () => reformat(indentJson), 'small'),
    button('Compact JSON', () => reformat(compactJson), 'small'),
  );
  const inputs = () => JSON.stringify([name.value, toBytes(), ttl.value, removesTtl.checked]);
  const initial = inputs();
  /** The last write whose outcome is unknown. */
  let unconfirmed;

  function showTtlOf(version) {
    hasTtl = hasLease(version);
    ttl.placeholder = hasTtl ? 'unchanged' : 'none';
    removesTtlRow.hidden = !hasTtl && !removesTtl.checked;
  }

  /** Returns the fields of a put that give the key the TTL which the form shows. */
  function expiry() {
    if (removesTtl.checked) return {};
    return ttl.value ? { ttl: ttl.value } : { keep_ttl: hasTtl };
  }

  /** A text area turns CRLF into LF. */
  function typedBytes() {
    return fromText(hasCrlf ? value.value.replaceAll('\n', '\r\n') : value.value);
  }

  /** Returns null if the hex digits are invalid. */
  function toBytes() {
    return isHex.checked ? fromHex(value.value) : typedBytes();
  }

  /** Returns the syntax error of a value that was JSON, or that begins like it. */
  function syntaxError() {
    const isJson = wasJson || /^\s*(\{\s*"|\[\s*[{"])/.test(value.value);
    const error = !isHex.checked && isJson ? jsonError(value.value) : null;
    // The browser's message quotes the value.
    return error && entry ? masked(error) : error;
  }

  function onInput() {
    element.classList.toggle('unsaved', inputs() !== initial);
    const error = syntaxError();
    fill(syntax, error && notice('warning', 'This is not valid JSON. ', error));
    offerLayouts();
  }

  function offerLayouts() {
    layouts.hidden = isHex.checked || !isJsonDocument(value.value);
  }

  function reformat(layout) {
    if (value.readOnly) return;
    const formatted = layout(value.value);
    if (formatted === null) return fill(syntax, notice('warning', 'This JSON is too long to indent.'));
    value.value = formatted;
    onInput();
  }

  const submit = () => save(entry ? key : fromLabel(name.value), entry?.mod_revision ?? 0);

  /** Converts the value when the checkbox changes, or reverts the checkbox if that would lose bytes. */
  function convert() {
    if (isHex.checked) {
      value.value = toHex(typedBytes());
      return;
    }
    const bytes = fromHex(value.value);
    const converted = bytes === null ? null : toText(bytes);
    if (!isPlain(converted)) {
      isHex.checked = true;
      return fill(result, notice('error', 'These bytes are not plain text, so edit them as hex.'));
    }
    value.value = converted;
    hasCrlf = usesCrlf(converted);
    fill(result);
  }

  async function save(target, revision) {
    const bytes = toBytes();
    if (bytes === null) return fill(result, notice('error', 'Write two hex digits for each byte.'));
    const error = syntaxError();
    if (error && !(await confirm('Save invalid JSON?', error, 'Save anyway'))) return;
    const attempt = { target, bytes, inputs: inputs() };
    fill(result);
    // Text that is typed during the write would be lost.
    const setReadOnly = (readOnly) => [name, value, ttl].forEach((input) => (input.readOnly = readOnly));
    setReadOnly(true);
    try {
      const { succeeded, current } = await put(attempt, revision);
      if (!succeeded) return showOutcome(result, toLabel(target), offerOverwrite(attempt, revision, current));
      element.classList.remove('unsaved');
      // The user may have left while the write was waiting.
      if (result.isConnected) location.hash = link('key', { key: target });
    } catch (error) {
      if (error.outcome !== 'not_applied') unconfirmed = attempt;
      showOutcome(
        result,
        toLabel(target),
        api.writeFailure(error, 'The value may still be saved. It is safe to save again.'),
      );
    } finally {
      setReadOnly(false);
    }
  }

  /** Reports a conflict. From now on, the TTL field refers to the `current` entry, which a write would replace. */
  function offerOverwrite({ target, bytes }, revision, current) {
    if (!current) {
      return notice('error', 'Not applied. The key has been deleted. ', button('Create it again', () => recreate(target)));
    }
    const ttlNote = describeTtl(hasTtl, hasLease(current));
    showTtlOf(current);
    return conflict(current, [describeWrite(current, revision, bytes), ttlNote], () => save(target, current.mod_revision));
  }

  async function recreate(target) {
    const warning = 'The old key had a TTL or a lease. The new one will never expire, unless you enter a TTL.';
    if (expiry().keep_ttl && !(await confirm('Create it without a TTL?', warning, 'Create it'))) return;
    await save(target, 0);
  }

  /** Like `compareAndSet`. An earlier attempt whose response was lost does not count as a conflict. */
  async function put(attempt, revision) {
    const fields = { value_base64: btoa(attempt.bytes), ...expiry() };
    const outcome = await compareAndSet(attempt.target, revision, 'put', fields);
    const { current } = outcome;
    const isOwnWrite = current && unconfirmed?.target === attempt.target && unconfirmed.bytes === current.value;
    if (!isOwnWrite) return outcome;
    if (unconfirmed.inputs === attempt.inputs) return { succeeded: true };
    return compareAndSet(attempt.target, current.mod_revision, 'put', fields);
  }

  const valueField = field('Value', value);
  const element = form(
    'form.card.stack',
    submit,
    !entry && field('Key', name, 'Write \\xNN for any byte, and \\\\ for a backslash.'),
    entry ? revealable(valueField) : valueField,
    syntax,
    h('div.row', {}, h('label.row.grow', {}, isHex, 'Edit as hex'), layouts),
    field('TTL', ttl, 'Deletes the key after this time, for example 30s or 1h30m.'),
    removesTtlRow,
    result,
    h(
      'div.actions',
      {},
      h('a.button', { href: entry ? link('key', { key }) : link('keys', { prefix: parentOf(key) }) }, 'Cancel'),
      h('button.primary', {}, 'Save'),
    ),
  );
  element.oninput = onInput;
  offerLayouts();
  return element;
}

function describeWrite(current, expectedRevision, ownValue) {
  const revision = integer(current.mod_revision);
  if (current.value === ownValue) return `Not applied, but the key already has this value, since revision ${revision}.`;
  if (expectedRevision === 0) return 'Not applied. This key already exists. Its stored value is below.';
  return `Not applied. Another client wrote this value at revision ${revision}.`;
}

function describeTtl(hadTtl, hasTtl) {
  if (!hasTtl) return hadTtl && 'The key no longer has a TTL or a lease.';
  return 'The key has a TTL or a lease. Overwriting keeps it, unless you enter a TTL or choose Never expire.';
}

/** Shows the change that the user has not seen, and offers to overwrite it. */
function conflict(current, messages, overwrite) {
  return notice(
    'error',
    messages.map((message) => message && h('p', {}, message)),
    valueBlock(current.value),
    button('Overwrite it', overwrite, 'danger'),
  );
}
