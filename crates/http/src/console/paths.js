// Links, headings and forms for keys and prefixes, which several views share.

import { fromLabel, toLabel, toQuery } from './bytes.js';
import { form, h, notice, table } from './dom.js';
import { integer } from './format.js';
import { END_OF_KEYS, session } from './session.js';

const PAGE_ITEMS = 50;

/**
 * Returns the characters that end a folder's name after `prefix`. Redis applications use the colon.
 * After a slash, it is more likely part of an address or a time, as in `services/10.0.0.1:8080`.
 */
export const delimitersAfter = (prefix) => (prefix.includes('/') ? '/' : '/:');

export const ACCESS = { read: 'read', write: 'write', readwrite: 'read and write' };

export const link = (view, parameters = {}) => `#/${view}${toQuery(parameters)}`;

export const leaseLink = (id) => h('a', { href: link('lease', { id }) }, id);

export const keyLink = (key) => h('div', {}, h('a.mono', { href: link('key', { key }) }, toLabel(key)));

/** Returns the `page` of a list that starts at the view's parameter `name`, and a `heading` that links to the others. */
export function paginate(title, items, view, parameters, name) {
  // The list may have shrunk since the link to this page was made.
  const lastPage = Math.floor((items.length - 1) / PAGE_ITEMS) * PAGE_ITEMS;
  const first = Math.max(0, Math.min(Number(parameters[name]) || 0, lastPage));
  const page = items.slice(first, first + PAGE_ITEMS);
  const range = page.length < items.length && `${integer(first + 1)}–${integer(first + page.length)} of `;
  const to = (offset, label) => h('a.button.small', { href: link(view, { ...parameters, [name]: offset }) }, label);
  const heading = h(
    'div.row',
    {},
    h('h2.grow', {}, title, page.length > 0 && h('span.muted', {}, range, integer(items.length))),
    first > 0 && to(Math.max(0, first - PAGE_ITEMS), 'Previous'),
    first + PAGE_ITEMS < items.length && to(first + PAGE_ITEMS, 'Next'),
  );
  return { page, heading };
}

/** Returns the prefix up to the last delimiter. */
export const parentOf = (key) => key.slice(0, key.lastIndexOf(key.includes('/') ? '/' : ':') + 1);

export const staleNotice = () => notice('warning', 'Stale: this member has no quorum, so this may be out of date.');

/** Creates the heading for a key or a prefix, with a link to each level above it. */
export function breadcrumbs(path) {
  const parts = [];
  for (let prefix = path; prefix !== ''; ) {
    const parent = parentOf(prefix.slice(0, -1));
    parts.unshift([toLabel(prefix.slice(parent.length)), prefix]);
    prefix = parent;
  }
  const crumb = ([label, prefix]) =>
    prefix === path ? h('span', {}, label) : h('a', { href: link('keys', { prefix }) }, label);
  return h('h1.breadcrumbs', {}, [['Keys', ''], ...parts].map(crumb));
}

/** Creates a form with one input, which opens a view with that input as the parameter `name`. */
export function parameterForm(view, parameters, name, label, action) {
  const input = h('input.mono.grow', {
    value: toLabel(parameters[name] ?? ''),
    placeholder: label,
    'aria-label': label,
    spellcheck: 'false',
    autocapitalize: 'none',
  });
  const go = () => (location.hash = link(view, { ...parameters, [name]: fromLabel(input.value) }));
  return form('form.row.parameter', go, input, h('button', {}, action));
}

export const prefixForm = (view, prefix, action) => parameterForm(view, { prefix }, 'prefix', 'Key prefix', action);

/** Links to the keys of a permission. */
export function permissionLink({ key, prefix, start, end }, view) {
  const anchor = (href, label) => h('a.mono', { href }, label);
  if (key !== null) return anchor(link('key', { key }), toLabel(key));
  if (prefix !== null) return anchor(link(view, { prefix }), prefix ? `${toLabel(prefix)}…` : 'all keys');
  const endLabel = end === END_OF_KEYS ? 'the end' : toLabel(end);
  return anchor(link(view, { prefix: start }), `${toLabel(start)} to ${endLabel}`);
}

/** Explains that the user may not read a whole prefix, and links to what the user may read. */
export function readableKeys(view) {
  const readable = session.permissions.filter(({ access }) => access.includes('read'));
  const item = (it) => h('tr', {}, h('td', {}, permissionLink(it, view)), h('td', {}, ACCESS[it.access]));
  return h(
    'section.card.list',
    {},
    h('p', {}, `The user ${session.user} may not read all keys here.`),
    readable.length > 0 && table('table', ['Readable keys', 'Access'], readable.map(item)),
  );
}
