// Shows a value as text, JSON or hex.

import { toHexDump, toLine, toText } from './bytes.js';
import { h } from './dom.js';
import { compactJson, indentJson, jsonError, size } from './format.js';
import { masked, revealable } from './mask.js';
import { link } from './paths.js';

// Browsers take seconds to lay out more.
const SHOWN_BYTES_MAX = 256 * 1024;
/** A text area changes line ends, and hides other control characters. */
const CONTROL = /[\0-\x08\x0b-\x1f\x7f]/;

/** Returns whether a version of a key exists, and has a TTL or a lease. */
export const hasLease = (version) => Boolean(version) && version.lease !== '0';

/** Returns whether all lines of a text end with CRLF. */
export const usesCrlf = (text) => text.includes('\r\n') && !/(?<!\r)\n/.test(text);

/** Returns whether a text area can hold a text, given that the editor restores CRLF. */
export const isPlain = (text) => text !== null && !CONTROL.test(usesCrlf(text) ? text.replaceAll('\r\n', '') : text);

/** Returns whether a text is a JSON object or array. */
export const isJsonDocument = (text) => text !== null && /^\s*[{[]/.test(text) && jsonError(text) === null;

/** Draws the `start` of a value of `length` bytes as one line of a table. */
export function preview(start, length) {
  const isCut = start.length < length;
  // The cut may have split a character.
  const whole = isCut ? start.replace(/[\xc2-\xf4][\x80-\xbf]*$/, '') : start;
  if (length === 0 || toText(whole) === null) return masked(h('em.muted', {}, length ? 'binary' : 'empty'));
  return masked(toLine(whole.replace(/[\t\r\n][\t\r\n ]*/g, ' ')) + (isCut ? '…' : ''));
}

/** Returns the name for a download: the end of the key, with an extension that suits the value. */
export function fileName(key, value) {
  const name = (toText(key) ?? '').split(/[/:]/).at(-1).replace(/[^\p{L}\p{N}._-]/gu, '_').replace(/^\.+/, '');
  const text = toText(value);
  const extension = isJsonDocument(text) ? 'json' : { text: 'txt', hex: 'bin' }[formatsOf(value).best];
  return name.includes('.') ? name : `${name || 'value'}.${extension}`;
}

/** Returns a function that renders the value for each of its `formats`, and the name of the `best` one. */
function formatsOf(value) {
  const text = toText(value);
  const json = text !== null && value.length <= SHOWN_BYTES_MAX ? indentJson(text) : null;
  const start = value.slice(0, SHOWN_BYTES_MAX);
  const formats = {
    text: () => (isPlain(text) ? text.slice(0, SHOWN_BYTES_MAX) : start.split('\n').map(toLine).join('\n')),
    json: json !== null && (() => json),
    hex: () => toHexDump(start),
  };
  if (text === null) return { formats, best: 'hex' };
  // Indentation would hide the layout of JSON that has one.
  return { formats, best: json?.includes('\n') && compactJson(text) === text ? 'json' : 'text' };
}

/** Draws a value as it is stored: as text, or else as hex. */
export function valueBlock(value) {
  const { formats, best } = formatsOf(value);
  return drawAs(best === 'hex' ? 'hex' : 'text', formats, value);
}

function drawAs(format, formats, value) {
  if (value === '') return h('p.empty', {}, 'The value is empty.');
  return [
    revealable(h(`pre.value.${format}`, { tabindex: 0 }, formats[format]())),
    value.length > SHOWN_BYTES_MAX && h('small.muted', {}, `This is only the first ${size(SHOWN_BYTES_MAX)}.`),
  ];
}

export function valueCard(key, value, wanted) {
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
      h('nav.tabs', { 'aria-label': 'Format' }, Object.entries({ text: 'Text', json: 'Indented JSON', hex: 'Hex' }).map(tab)),
    ),
    drawAs(format, formats, value),
  );
}
