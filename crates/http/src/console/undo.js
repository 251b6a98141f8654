// Puts back the keys that a delete has removed.
//
// The history still has their values. A key that another client has created since stays as it is,
// and so does a key that had a lease, because it may be a lock.

import * as api from './api.js';
import { fromField } from './bytes.js';
import { button, fill, h, notice } from './dom.js';
import { count } from './format.js';

// Each key takes two operations of a transaction's 128.
const PAGE_KEYS = 64;

/** Reports a delete of `range` at `revision`, with a button to undo it. `onDone` runs after the undo. */
export function deletedNotice(text, range, revision, onDone) {
  const content = h('span', {}, `${text} `, button('Undo', undo, 'small'));
  const element = notice('ok', content);

  async function undo() {
    let [restored, leased, taken] = [0, 0, 0];
    fill(content, 'Restoring…');
    try {
      let cursor;
      do {
        const page = await api.call('GET', 'v1/kv', {
          query: { ...range, revision: revision - 1, cursor, limit: PAGE_KEYS },
        });
        const plain = page.kvs.filter(({ lease }) => lease === '0');
        const { results } = await api.call('POST', 'v1/txn', { json: { then: plain.map(putIfMissing) } });
        results.forEach(({ txn }) => (txn.succeeded ? restored++ : taken++));
        leased += page.kvs.length - plain.length;
        cursor = page.cursor;
      } while (cursor);
      element.className = `notice ${leased + taken > 0 ? 'warning' : 'ok'}`;
      fill(
        content,
        `Restored ${count(restored, 'key')}.`,
        leased > 0 && ` Skipped ${count(leased, 'key')} with a lease or a TTL.`,
        taken > 0 && ` Skipped ${count(taken, 'key')} that another write has created since.`,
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
