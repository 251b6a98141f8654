// The folders and the keys under a prefix. Each list has its own pages, so neither hides the other.

import { fromField, toLabel } from './bytes.js';
import { h, table } from './dom.js';
import { count, duration, integer, size } from './format.js';
import { read } from './monitor.js';
import { delimitersAfter, link, parentOf, staleNotice } from './paths.js';
import { preview } from './value.js';

const PAGE_ENTRIES = 50;
// The server examines up to 16,000 keys per request. After this many requests, the user must click Continue.
const REQUESTS_MAX = 8;

/** Reads and draws the page that the URL's parameters name. */
export async function listing(parameters) {
  const { prefix = '', search, flat, cursor, folders_cursor } = parameters;
  // An empty list is sent as `delimiters=`, whereas an empty string would be left out.
  const delimiters = flat ? [] : delimitersAfter(prefix);
  const [folders, keys] = await Promise.all([
    !search && !flat && scan('prefixes', { prefix, delimiters, cursor: folders_cursor }),
    scan('kvs', { prefix, delimiters, search: withinFolder(search, prefix), cursor, preview: true }),
  ]);
  const hasFolders = folders && (folders.entries.length > 0 || Boolean(folders.cursor || folders_cursor));
  const hasKeys = !hasFolders || keys.entries.length > 0 || Boolean(keys.cursor || cursor);
  // If this page lists every folder, the keys at this level are the total minus those in folders.
  const hasAllFolders = folders && !folders.cursor && !folders_cursor;
  const directKeys = hasAllFolders && folders.entries.reduce((left, folder) => left - folder.count, folders.count);
  const name = (key) => toLabel(key.slice(parentOf(prefix).length) || key);
  return [
    h('div', {}, keys.isStale && staleNotice()),
    h(
      'div.row',
      {},
      h('p.muted.grow', {}, `${count(keys.count, 'key')} ${prefix ? 'with this prefix' : 'in the store'}`),
      !search && layoutTabs(prefix, Boolean(flat)),
    ),
    hasFolders &&
      h(
        'section.card',
        {},
        heading('Folders', folders, parameters, 'folders_'),
        h('ul.folders', {}, folders.entries.map((json) => folder(json, name))),
      ),
    hasKeys &&
      h(
        'section.card.list',
        {},
        heading(search ? 'Matches' : 'Keys', keys, parameters, '', flat ? keys.count : directKeys),
        keys.entries.length > 0
          ? table('table.keys', ['Name', 'Value', 'TTL', 'Size', 'Revision'], keys.entries.map((json) => row(json, name)))
          : !keys.cursor && h('p.empty', {}, emptyText(parameters)),
      ),
  ];
}

/** The server searches only the part of each name after the folder, but users also paste whole names. */
function withinFolder(search, prefix) {
  const folder = parentOf(prefix);
  return search?.startsWith(folder) && search !== folder ? search.slice(folder.length) : search;
}

function emptyText({ cursor, search, prefix }) {
  if (cursor) return 'There are no more keys.';
  if (search) return 'No key name matches.';
  return prefix ? 'No keys have this prefix.' : 'The store is empty.';
}

function layoutTabs(prefix, isFlat) {
  const tab = (label, flat) =>
    h('a', { href: link('keys', { prefix, flat }), 'aria-current': flat === isFlat && 'true' }, label);
  return h('nav.tabs', { 'aria-label': 'Layout' }, tab('Folders', false), tab('Flat', true));
}

/** Collects one page of `prefixes` or `kvs`. It has a cursor unless it has reached the last key. */
async function scan(only, { cursor, ...query }) {
  const entries = [];
  for (let requests = 1; ; requests++) {
    const limit = PAGE_ENTRIES - entries.length;
    const page = await read('v1/browse', { ...query, only, cursor, limit });
    entries.push(...page[only]);
    cursor = page.cursor;
    if (!cursor || entries.length === PAGE_ENTRIES || requests === REQUESTS_MAX) return { ...page, entries };
  }
}

/**
 * Says which entries a list shows, and links to its other pages. `stem` is the prefix of the list's URL
 * parameters: `folders_` selects `folders_cursor` and `folders_offset`.
 */
function heading(title, page, parameters, stem, total) {
  const cursor = parameters[`${stem}cursor`];
  const offset = Number(parameters[`${stem}offset`]) || 0;
  const to = (cursor, offset) => link('keys', { ...parameters, [`${stem}cursor`]: cursor, [`${stem}offset`]: offset });
  const end = offset + page.entries.length;
  // The API only pages forward, so the tab remembers the URL before each page, also across a reload.
  if (page.cursor) sessionStorage.setItem(to(page.cursor, end), to(cursor, offset));
  const back = cursor && sessionStorage.getItem(to(cursor, offset));
  const known = page.cursor ? total : end;
  const range = `${integer(offset + 1)}–${integer(end)}${known ? ` of ${integer(known)}` : ''}`;
  const isPartial = page.cursor && (parameters.search || page.entries.length < PAGE_ENTRIES);
  const coverage = `searched ${integer(page.count - page.remaining)} of ${count(page.count, 'key')} so far`;
  const notes = [end > offset && (cursor || page.cursor ? range : integer(end)), isPartial && coverage];
  return h(
    'div.row',
    {},
    h('h2.grow', {}, title, h('span.muted', {}, notes.filter(Boolean).join(', '))),
    cursor && h('a.button.small', { href: to() }, 'First'),
    back && h('a.button.small', { href: back }, 'Previous'),
    page.cursor && h('a.button.small', { href: to(page.cursor, end) }, isPartial ? 'Continue' : 'Next'),
  );
}

function folder(json, name) {
  const prefix = fromField(json, 'key');
  return h(
    'li',
    {},
    h('a.folder.mono', { href: link('keys', { prefix }) }, name(prefix)),
    h('small.muted', {}, count(json.count, 'key')),
  );
}

function row(json, name) {
  const key = fromField(json, 'key');
  return h(
    'tr',
    {},
    h('td.mono', {}, h('a.file', { href: link('key', { key }) }, name(key))),
    h('td.mono.preview', {}, preview(fromField(json, 'value'), json.size_bytes)),
    h('td', {}, json.left_ms !== undefined && h('span.badge', {}, duration(json.left_ms / 1000))),
    h('td.muted', {}, size(json.size_bytes)),
    h('td.muted', {}, integer(json.mod_revision)),
  );
}
