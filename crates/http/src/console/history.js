// The history of one key: who changed it and when, with a diff of each change.

import { fromField } from './bytes.js';
import { diff } from './diff.js';
import { button, fill, h, notice } from './dom.js';
import { dateTime, integer } from './format.js';
import { revealable } from './mask.js';
import { read } from './monitor.js';
import { hasLease, valueBlock } from './value.js';

const PAGE_CHANGES = 20;

/**
 * Returns the card's `element`, and `update`, which shows the newest changes. `revert` gets an earlier
 * version to write, or null to delete the key. Without `revert`, the card has no buttons.
 */
export function historyCard(key, revert) {
  const list = h('ol.history');
  const more = h('div.row');
  const element = h('section.card', { hidden: true }, h('h2', {}, 'History'), list, more);
  let newest = null;

  async function load(cursor) {
    if (cursor) fill(more);
    element.hidden = false;
    try {
      const page = await read('v1/history', { key, cursor, limit: PAGE_CHANGES });
      const items = page.changes.map((change, index) => item(change, !cursor && index === 0, revert));
      if (cursor) list.append(...items);
      else {
        // The changes that the user has opened stay, unless more than a page of new ones has come.
        const known = page.changes.findIndex(({ revision }) => revision === newest);
        newest = page.changes[0]?.revision;
        if (known >= 0 && more.querySelector('.error') === null) {
          if (known > 0 && !list.contains(document.activeElement)) list.querySelector('details').open = false;
          return list.prepend(...items.slice(0, known));
        }
        fill(list, items);
      }
      const start = `The history begins at revision ${integer(page.oldest.revision)}.`;
      fill(more, page.cursor ? button('Older changes', () => load(page.cursor), 'small') : h('small.muted', {}, start));
    } catch (error) {
      fill(more, notice('error', error.message));
    }
  }

  return { element, update: () => load() };
}

function difference(before, after) {
  const isTtlChanged = before && after && hasLease(before) !== hasLease(after);
  return [
    revealable(diff(before?.value ?? null, after?.value ?? null)),
    isTtlChanged && h('p.muted', {}, `This change ${hasLease(after) ? 'added a' : 'removed the'} TTL or lease.`),
  ];
}

function withoutPrevious(after) {
  const note = `The value before this change is compacted.${after ? ' This is the value after it.' : ''}`;
  return [h('p.muted', {}, note), after && valueBlock(after.value)];
}

function item(change, isNewest, revert) {
  const version = (json) => (json?.version ? { value: fromField(json, 'value'), lease: json.lease } : null);
  const before = version(change.prev);
  const after = version(change);
  // After a compaction, the oldest change lacks the value that it has replaced.
  const isBeforeKnown = before !== null || change.version === 1;
  const body = h('div');
  const show = () =>
    fill(
      body,
      isBeforeKnown ? difference(before, after) : withoutPrevious(after),
      revert && isBeforeKnown && button('Revert to before this change', () => revert(before), 'small'),
    );
  if (isNewest) show();
  const summary = h(
    'summary',
    { onclick: show },
    h(`span.badge.${change.type}`, {}, change.type),
    h('time', {}, dateTime(change.time)),
    change.user && h('strong', {}, change.user),
    h('span.muted', {}, `revision ${integer(change.revision)}`),
  );
  return h('li', {}, h('details', { open: isNewest }, summary, body));
}
