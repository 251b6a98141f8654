// The key browser: the keys under a prefix, a search, and the actions on a prefix.

import * as api from './api.js';
import { toLabel } from './bytes.js';
import { button, confirm, h, notice, patch, showOutcome } from './dom.js';
import { count } from './format.js';
import { listing } from './listing.js';
import { follow } from './monitor.js';
import { breadcrumbs, link, parameterForm, prefixForm, readableKeys } from './paths.js';
import { may, prefixRange } from './session.js';
import { deletedNotice } from './undo.js';

export function keysView(parameters, signal) {
  const { prefix = '', search } = parameters;
  const result = h('div', { role: 'status' });
  const page = h('div.stack');
  const mayRead = may('read', prefixRange(prefix));
  const load = follow(
    page,
    async () => patch(page, mayRead ? await listing(parameters) : readableKeys('keys')),
    signal,
  );

  async function deleteAll() {
    showOutcome(result, toLabel(prefix), await deletePrefix(prefix));
    load();
  }

  const mayWrite = may('write', prefixRange(prefix));
  return h(
    'div.stack',
    {},
    h(
      'div.row',
      {},
      breadcrumbs(prefix),
      h(
        'div.actions',
        {},
        h('a.button', { href: link('changes', { prefix }) }, 'Watch'),
        prefix !== '' && !search && mayWrite && button('Delete prefix', deleteAll, 'danger'),
        mayWrite && h('a.button.primary', { href: link('new', { prefix }) }, 'New key'),
      ),
    ),
    h(
      'div.row',
      {},
      prefixForm('keys', prefix, 'Browse'),
      mayRead && parameterForm('keys', { prefix, search }, 'search', 'Part of a key name', 'Search'),
    ),
    result,
    page,
  );
}

/** Counts the keys, asks, and deletes them. Returns the message to show. */
async function deletePrefix(prefix) {
  const limit = 'An undo does not bring back keys with a lease or a TTL.';
  const text = ['This deletes every key that starts with ', h('code', {}, toLabel(prefix)), `. ${limit}`];
  const countKeys = async () => (await api.call('GET', 'v1/kv', { query: { prefix, count_only: true } })).count;
  try {
    let found = await countKeys();
    if (found === 0) return notice('warning', 'There is nothing to delete.');
    let confirmed;
    // Ask again if the number of keys has grown by more than a tenth meanwhile.
    do {
      const action = `Delete ${count(found, 'key')}`;
      if (!(await confirm(`${action}?`, text, action))) return null;
      confirmed = found;
      found = await countKeys();
    } while (found > confirmed * 1.1);
  } catch (error) {
    return notice('error', `Not applied. Cannot count the keys. ${error.message}`);
  }
  try {
    const { deleted, revision } = await api.call('DELETE', 'v1/kv', { query: { prefix, if_reversible: true } });
    const text = `Deleted ${count(deleted, 'key')}.`;
    return deleted > 0 ? deletedNotice(text, { prefix, revision }) : notice('ok', text);
  } catch (error) {
    return error.status === 412 ? deletePermanently(prefix, error.message) : deletionFailure(error);
  }
}

/** Asks again, because the deletion cannot be undone for this `reason`. */
async function deletePermanently(prefix, reason) {
  if (!(await confirm('Delete these keys permanently?', reason, 'Delete permanently'))) return null;
  try {
    const { deleted } = await api.call('DELETE', 'v1/kv', { query: { prefix } });
    return notice('ok', `Deleted ${count(deleted, 'key')}.`);
  } catch (error) {
    return deletionFailure(error);
  }
}

function deletionFailure(error) {
  return api.writeFailure(error, 'The keys may still be deleted later.');
}
