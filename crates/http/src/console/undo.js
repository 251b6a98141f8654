// Puts back the keys that a delete has removed, or that one revision has changed.
//
// The history still has their values. A key that another client has created since stays as it is,
// and so does a key that had a lease, because it may be a lock.

import * as api from './api.js';
import { fromField, toLabel } from './bytes.js';
import { button, confirm, fill, h, notice } from './dom.js';
import { count } from './format.js';

// Each key takes two operations of a transaction's 128.
const PAGE_KEYS = 64;
const TXN_KEYS_MAX = 128;

/** Reports a delete of `range` at `revision`, with a button to undo it. `onDone` runs after the undo. */
export function deletedNotice(text, range, revision, onDone) {
  const content = h('span', {}, `${text} `, button('Undo', undo, 'small'));
  const element = notice('ok', content);

  async function undo() {
    let restored = 0;
    let leased = 0;
    let recreated = 0;
    fill(content, 'Restoring…');
    try {
      let cursor;
      do {
        const page = await api.call('GET', 'v1/kv', {
          query: { ...range, revision: revision - 1, cursor, limit: PAGE_KEYS },
        });
        const plain = page.kvs.filter(({ lease }) => lease === '0');
        const { results } = await api.call('POST', 'v1/txn', { json: { then: plain.map(putIfMissing) } });
        for (const { txn } of results) {
          if (txn.succeeded) restored++;
          else recreated++;
        }
        leased += page.kvs.length - plain.length;
        cursor = page.cursor;
      } while (cursor);
      element.className = `notice ${leased + recreated > 0 ? 'warning' : 'ok'}`;
      fill(
        content,
        `Restored ${count(restored, 'key')}.`,
        leased > 0 && ` Skipped ${count(leased, 'key')} with a lease or a TTL.`,
        recreated > 0 && ` Skipped ${count(recreated, 'key')} that another write has created since.`,
      );
    } catch (error) {
      element.className = 'notice error';
      fill(content, `The undo stopped after ${count(restored, 'key')}. ${error.message} `, button('Retry', undo, 'small'));
    }
    onDone();
  }

  return element;
}

function putIfMissing(entry) {
  const [key_base64, value_base64] = ['key', 'value'].map((name) => btoa(fromField(entry, name)));
  return { txn: { if: [{ key_base64, exists: false }], then: [{ put: { key_base64, value_base64 } }] } };
}

/** Undoes a revision under `prefix` after a preview, like `raftkv undo`. Resolves to a notice, or null. */
export async function undoRevision(revision, prefix) {
  const changes = await readRevision(revision, prefix);
  const writes = changes.filter(({ skipped }) => !skipped);
  const skips = changes.filter(({ skipped }) => skipped);
  const lines = [...skips, ...writes].slice(0, TXN_KEYS_MAX).map(describe);
  if (changes.length > lines.length) lines.push(`… and ${count(changes.length - lines.length, 'more key')}`);
  const preview = h('span.undone.mono', { tabindex: 0 }, lines.join('\n'));
  if (writes.length === 0) return notice('warning', 'Nothing was written.', preview);
  const action = `Undo ${count(writes.length, 'key')}${skips.length > 0 ? `, exclude ${skips.length}` : ''}`;
  const scope = prefix && ` under ${toLabel(prefix)}`;
  if (!(await confirm(`Undo revision ${revision}${scope}?`, preview, action))) return null;

  for (let done = 0; done < writes.length; done += TXN_KEYS_MAX) {
    const batch = writes.slice(done, done + TXN_KEYS_MAX);
    const json = { if: batch.map(isUnchanged), then: batch.map(inverse) };
    const stopped = `The undo stopped after ${count(done, 'key')}. `;
    try {
      const { succeeded } = await api.call('POST', 'v1/txn', { json });
      if (!succeeded) return notice('error', stopped, 'Another client has changed a key meanwhile. Try again.');
    } catch (error) {
      const failure = api.writeFailure(error, 'Check the newest changes.');
      failure.prepend(stopped);
      return failure;
    }
  }
  return notice('ok', `Reverted ${count(writes.length, 'key')}.`);
}

/** Returns one change for each key of a revision. `skipped` says why it cannot be undone. */
async function readRevision(revision, prefix) {
  const newest = new Map();
  const changes = new Map();
  let cursor;
  do {
    const page = await api.call('GET', 'v1/history', { query: { prefix, since: revision - 1, cursor, limit: 10_000 } });
    for (const change of page.changes) {
      const key = fromField(change, 'key');
      if (!newest.has(key)) newest.set(key, { revision: change.revision, type: change.type, lease: change.lease });
      if (change.revision === revision) changes.set(key, { ...newest.get(key), key, prev: change.prev });
    }
    cursor = page.cursor;
  } while (cursor);
  for (const change of changes.values()) {
    if (change.revision !== revision) change.skipped = 'it has changed again since';
    else if ([change, change.prev].some(hasLease)) change.skipped = 'it has a lease or a TTL';
  }
  return [...changes.values()].reverse();
}

const hasLease = (version) => (version?.lease ?? '0') !== '0';

const isUnchanged = ({ key, type, revision }) => ({ key_base64: btoa(key), mod_revision: type === 'put' ? revision : 0 });

function inverse({ key, prev }) {
  const key_base64 = btoa(key);
  return prev ? { put: { key_base64, value_base64: btoa(fromField(prev, 'value')) } } : { delete: { key_base64 } };
}

function describe({ key, type, prev, skipped }) {
  if (skipped) return `skip ${toLabel(key)}: ${skipped}`;
  if (!prev) return `delete ${toLabel(key)}`;
  return `${type === 'put' ? 'update' : 'create'} ${toLabel(key)}`;
}
