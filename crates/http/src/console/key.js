// One key: follows its value and its history, and deletes or reverts it.

import * as api from './api.js';
import { toArray, toLabel } from './bytes.js';
import { button, confirm, download, facts, h, notice, patch, showOutcome, singleClick } from './dom.js';
import { compareAndSet, toEntry } from './editor.js';
import { integer, size } from './format.js';
import { historyCard } from './history.js';
import { keysView } from './keys.js';
import { readLease, timeLeft } from './leases.js';
import { follow, read } from './monitor.js';
import { breadcrumbs, leaseLink, link, staleNotice } from './paths.js';
import { keyRange, may } from './session.js';
import { deletedNotice } from './undo.js';
import { fileName, hasLease, valueCard } from './value.js';

const changedNotice = (...actions) => notice('error', 'Not applied. The key has changed since you opened it.', actions);

export function keyView({ key, format }, signal) {
  if (!key) return keysView({}, signal);
  const actions = h('div.actions');
  const result = h('div', { role: 'status' });
  const body = h('div.stack');
  const content = h('div');
  const mayWrite = may('write', keyRange(key));
  const history = historyCard(key, mayWrite && ((version) => revert(entry, version)));
  /** The entry that the page shows, and its revision, which is 0 for a missing key. */
  let entry;
  let shownRevision = null;

  async function update() {
    // The value may have megabytes, so it is read only after a change.
    const { kvs, isStale } = await read('v1/kv', { key, keys_only: true });
    const isChanged = (kvs[0]?.mod_revision ?? 0) !== shownRevision;
    const found = isChanged ? toEntry((await read('v1/kv', { key })).kvs[0]) : entry;
    const summary = found && (await details(found, isStale));
    entry = found;
    shownRevision = found?.mod_revision ?? 0;
    patch(
      actions,
      found && button('Download', () => download(fileName(key, found.value), toArray(found.value))),
      found && mayWrite && button('Delete', () => remove(found), 'danger'),
      mayWrite &&
        h('a.button.primary', { href: found ? link('edit', { key }) : link('new', { prefix: key }) }, found ? 'Edit' : 'Create'),
    );
    patch(body, isStale && staleNotice(), h('section.card', {}, summary ?? h('p.empty', {}, 'This key does not exist.')));
    if (!isChanged) return;
    patch(content, found && valueCard(key, found.value, format));
    await history.update();
  }

  async function remove({ mod_revision, lease }) {
    const limit = lease !== '0' && ' has a lease or a TTL, so an undo does not bring it back.';
    if (!(await confirm('Delete this key?', [h('code', {}, toLabel(key)), limit], 'Delete key'))) return;
    await reportDeletion(async () => {
      const { succeeded, written, current } = await compareAndSet(key, mod_revision, 'delete');
      if (succeeded) return deletedNotice('Deleted.', { key, revision: written });
      // A compare-and-set never succeeds on a key that a client writes constantly.
      return changedNotice(' ', current && button('Delete it anyway', singleClick(removeAnyVersion), 'danger'));
    });
  }

  function removeAnyVersion() {
    reportDeletion(async () => {
      const { deleted, revision } = await api.call('DELETE', 'v1/kv', { query: { key } });
      return deleted > 0 ? deletedNotice('Deleted.', { key, revision }) : notice('ok', 'The key no longer exists.');
    });
  }

  async function reportDeletion(attempt) {
    const failure = (error) => api.writeFailure(error, 'The key may still be deleted. It is safe to try again.');
    showOutcome(result, toLabel(key), await attempt().catch(failure));
    load();
  }

  /** Replaces the current `entry` with an earlier `version`. Either may be missing. */
  async function revert(entry, version) {
    const text = [
      version ? 'This writes the earlier value again.' : 'The key did not exist before, so this deletes it.',
      [entry, version].some(hasLease) && ' One of the versions has a lease or a TTL, so the key may be a lock.',
      version && (hasLease(entry) && hasLease(version) ? ' It keeps its current TTL.' : ' It will never expire.'),
    ];
    if (!(await confirm('Revert this key?', text, 'Revert key', 'primary'))) return;
    try {
      const write = version ? ['put', { value_base64: btoa(version.value), keep_ttl: version.lease !== '0' }] : ['delete'];
      const { succeeded } = await compareAndSet(key, entry?.mod_revision ?? 0, ...write);
      showOutcome(result, toLabel(key), succeeded ? notice('ok', 'Reverted.') : changedNotice());
      load();
    } catch (error) {
      showOutcome(result, toLabel(key), api.writeFailure(error, 'The key may still change. It is safe to try again.'));
    }
  }

  const load = follow(body, update, signal);
  return h('div.stack', {}, h('div.row', {}, breadcrumbs(key), actions), result, body, content, history.element);
}

async function describeTtl(lease, isStale) {
  if (isStale) return 'unknown';
  const status = await readLease(lease, { ttl_only: true });
  return status ? timeLeft(status) : 'expired';
}

async function details({ value, mod_revision, create_revision, version, lease }, isStale) {
  return facts({
    'Last changed': `revision ${integer(mod_revision)}`,
    Created: `revision ${integer(create_revision)}`,
    Version: integer(version),
    Size: size(value.length),
    TTL: hasLease({ lease }) ? await describeTtl(lease, isStale) : 'none',
    Lease: hasLease({ lease }) && leaseLink(lease),
  });
}
