// The key browser: one page of the keys under a prefix, grouped by `/`.

import * as api from './api.js';
import { fromField, fromLabel, toLabel, toQuery } from './bytes.js';
import { button, confirm, fill, form, h, notice, showOutcome, table } from './dom.js';
import { count, integer } from './format.js';
import { monitor, read } from './monitor.js';
import { LAST, may, prefixRange, session } from './session.js';
import { deletedNotice } from './undo.js';

const PAGE_ENTRIES = 50;

export const link = (view, parameters = {}) => `#/${view}${toQuery(parameters)}`;

/** Returns the prefix up to the last slash. */
export const parentOf = (key) => key.slice(0, key.lastIndexOf('/') + 1);

export const staleNotice = () => notice('warning', 'Stale: this member has no quorum, so this may be out of date.');

/** Creates the heading for a key or a prefix, with a link to each level above it. */
export function breadcrumbs(path) {
  const parts = [...path.matchAll(/[^/]*\/|[^/]+/g)].map(({ 0: part, index }) => [
    toLabel(part),
    path.slice(0, index) + part,
  ]);
  const crumb = ([label, prefix]) =>
    prefix === path ? h('span', {}, label) : h('a', { href: link('keys', { prefix }) }, label);
  return h('h1.breadcrumbs', {}, [['Keys', ''], ...parts].map(crumb));
}

/** Creates the input for the prefix of a view. */
export function prefixForm(view, prefix, action) {
  const input = h('input.mono.grow', {
    value: toLabel(prefix),
    placeholder: 'Key prefix',
    'aria-label': 'Key prefix',
    spellcheck: 'false',
    autocapitalize: 'none',
  });
  const go = () => (location.hash = link(view, { prefix: fromLabel(input.value) }));
  return form('form.row.grow', go, input, h('button', {}, action));
}

/** Explains that the user may not read a whole prefix, and links to what the user may read. */
export function readableKeys(view) {
  const readable = session.permissions.filter(({ access }) => access.includes('read'));
  const item = ({ access, key, prefix, start, end }) => {
    const [label, href] =
      key !== null
        ? [toLabel(key), link('key', { key })]
        : prefix !== null
          ? [`${toLabel(prefix)}…`, link(view, { prefix })]
          : [`${toLabel(start)} to ${end === LAST ? 'the end' : toLabel(end)}`, link(view, { prefix: start })];
    return h(
      'tr',
      {},
      h('td.mono', {}, h('a', { href }, label)),
      h('td', {}, access === 'read' ? 'read' : 'read and write'),
    );
  };
  return h(
    'section.card',
    {},
    h('p', {}, `The user ${session.user} may not read all keys here.`),
    readable.length > 0 && table('table', ['Readable keys', 'Access'], readable.map(item)),
  );
}

export function keysView({ prefix = '', cursor }, signal) {
  const [result, page] = [h('div', { role: 'status' }), h('div.stack')];

  async function load() {
    if (!may('read', prefixRange(prefix))) return fill(page, readableKeys('keys'));
    try {
      const found = await read('v1/browse', { prefix, cursor, limit: PAGE_ENTRIES });
      fill(
        page,
        found.isStale && staleNotice(),
        h('section.card', {}, entries(prefix, found), pages(prefix, cursor, found.cursor)),
      );
    } catch (error) {
      fill(page, notice('error', error.message));
    }
  }

  async function deleteAll() {
    showOutcome(result, toLabel(prefix), await deletePrefix(prefix, load));
    await load();
  }

  monitor.addEventListener('change', () => monitor.isConnected && load(), { signal });
  load();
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
        prefix !== '' && mayWrite && button('Delete prefix', deleteAll, 'danger'),
        mayWrite && h('a.button.primary', { href: link('new', { prefix }) }, 'New key'),
      ),
    ),
    prefixForm('keys', prefix, 'Browse'),
    result,
    page,
  );
}

function entries(prefix, { prefixes, kvs }) {
  const name = (key) => toLabel(key.slice(parentOf(prefix).length) || key);
  const group = (json) => {
    const key = fromField(json, 'key');
    return h(
      'tr',
      {},
      h('td.mono', {}, h('a.folder', { href: link('keys', { prefix: key }) }, name(key))),
      h('td'),
      h('td'),
      h('td'),
    );
  };
  const entry = (json) => {
    const key = fromField(json, 'key');
    return h(
      'tr',
      {},
      h('td.mono', {}, h('a.file', { href: link('key', { key }) }, name(key))),
      h('td', {}, json.lease !== '0' && h('span.badge', {}, 'expires')),
      h('td', {}, integer(json.version)),
      h('td', {}, integer(json.mod_revision)),
    );
  };
  const rows = [...prefixes.map(group), ...kvs.map(entry)];
  return rows.length
    ? table('table.keys', ['Name', 'TTL', 'Version', 'Revision'], rows)
    : h('p.empty', {}, prefix ? 'No keys have this prefix.' : 'The store is empty.');
}

// The cursor of the page before each page that this tab has seen. The API only pages forward.
const previous = new Map();

function pages(prefix, cursor, next) {
  const to = (cursor) => link('keys', { prefix, cursor });
  if (next) previous.set(to(next), to(cursor));
  const back = previous.get(to(cursor));
  return (
    Boolean(cursor || next) &&
    h(
      'nav.actions',
      { 'aria-label': 'Pages' },
      cursor && h('a.button', { href: to() }, 'First'),
      cursor && back && h('a.button', { href: back }, 'Previous'),
      next && h('a.button', { href: to(next) }, 'Next'),
    )
  );
}

/** Counts the keys, asks, and deletes them. Returns the message to show. */
async function deletePrefix(prefix, onUndone) {
  const text = ['This deletes every key that starts with ', h('code', {}, toLabel(prefix)), '.'];
  const countKeys = async () => (await api.call('GET', 'v1/kv', { query: { prefix, count_only: true } })).count;
  try {
    let [confirmed, found] = [-1, await countKeys()];
    // Ask again if the prefix has grown by more than a tenth meanwhile.
    while (found > confirmed * 1.1) {
      const action = `Delete ${count(found, 'key')}`;
      if (!(await confirm(`${action}?`, text, action))) return null;
      [confirmed, found] = [found, await countKeys()];
    }
  } catch (error) {
    return notice('error', `Not applied. Cannot count the keys. ${error.message}`);
  }
  try {
    const { deleted, revision } = await api.call('DELETE', 'v1/kv', { query: { prefix } });
    const text = `Deleted ${count(deleted, 'key')}.`;
    return deleted > 0 ? deletedNotice(text, { prefix }, revision, onUndone) : notice('ok', text);
  } catch (error) {
    return api.writeFailure(error, 'The keys may still be deleted later.');
  }
}
