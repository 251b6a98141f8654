// Shows the lines in which two values differ. It compares the stored bytes, and reformats nothing.

import { fromText, toHexDump, toLine, toText } from './bytes.js';
import { h } from './dom.js';
import { count, size } from './format.js';

const COMPARED_BYTES_MAX = 1024 * 1024;
// Browsers take seconds to lay out more.
const SHOWN_BYTES_MAX = 64 * 1024;
// The memory of the search grows with the square of the number of changed lines.
const EDITS_MAX = 2000;
const CONTEXT_LINES = 3;
const CONTEXT_BYTES = 100;
const LINE_TAGS = { '-': 'del', '+': 'ins', ' ': 'span' };
const ELLIPSIS = fromText('…');

/** Draws the changed lines with their context. A value is null if the key does not exist. */
export function diff(before, after) {
  const values = [before, after].filter((value) => value !== null);
  const isHex = values.every(isBinary);
  const lines = diffLines(toLines(before, isHex), toLines(after, isHex));
  const rows = [];
  let bytesLeft = SHOWN_BYTES_MAX;
  for (const [sign, line] of shorten(foldUnchanged(lines))) {
    if (bytesLeft <= 0) break;
    if (sign === '⋯') rows.push(h('span.muted', {}, `${sign} ${line}`));
    else rows.push(h(LINE_TAGS[sign], {}, `${sign} `, drawLine(cut(line, 0, bytesLeft))));
    bytesLeft -= line.length + 2;
  }
  const notes = [
    values.length === 2 && !isHex && describeLineEnds(before, after),
    bytesLeft <= 0 && 'This is only the start of the difference.',
    values.some((value) => value.length > COMPARED_BYTES_MAX) &&
      `The comparison covers only the first ${size(COMPARED_BYTES_MAX)}.`,
  ];
  return [
    h('div.diff.mono', { tabindex: 0, role: 'group', 'aria-label': 'Difference' }, rows),
    notes.map((note) => note && h('p.muted', {}, note)),
  ];
}

/** A text with a few invalid bytes, such as one in Latin-1, still compares best by its lines. */
const isBinary = (value) => value.includes('\0') && toText(value) === null;

function toLines(value, isHex) {
  if (value === null) return [];
  const start = value.slice(0, COMPARED_BYTES_MAX);
  return (isHex ? toHexDump(start) : start).split('\n');
}

/** Names a change of the line ends, which is easy to miss in the lines themselves. */
function describeLineEnds(before, after) {
  if (before !== after && before.replaceAll('\r\n', '\n') === after.replaceAll('\r\n', '\n')) {
    return 'Only the line ends differ: \\r marks a line that ends with CRLF.';
  }
  if (before.endsWith('\n') === after.endsWith('\n')) return null;
  return `The line break at the end is ${after.endsWith('\n') ? 'added' : 'removed'}.`;
}

/** Draws a line as it is. Only what would be invisible becomes an escape, which has its own style. */
function drawLine(bytes) {
  const escaped = toLine(bytes).replace(/(?<! ) +(?=(\\x0d)?$)/, (spaces) => '\\x20'.repeat(spaces.length));
  return escaped.split(/(\\\\|\\x09|(?:\\x(?!09)..)+)/).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part === '\\\\') return '\\';
    return part === '\\x09' ? h('span.tab', {}, '\t') : h('span.escape', {}, part.replaceAll('\\x0d', '\\r'));
  });
}

/**
 * Returns each line with its sign: `-` if only `old` has it, `+` if only `next` has it, or else a space.
 *
 * This is the greedy algorithm of Myers, "An O(ND) Difference Algorithm and Its Variations". A path
 * has consumed `x` old lines and `y` new ones. Each round extends the paths by one edit, and keeps
 * the longest for each diagonal `x - y`.
 */
function diffLines(old, next) {
  /** Continues a path over equal lines. `from` is the path before its last edit. */
  function slide(from, x, y) {
    while (x < old.length && old[x] === next[y]) [x, y] = [x + 1, y + 1];
    return { from, x, y };
  }
  let paths = [slide(null, 0, 0)];
  for (let edits = 0; edits < EDITS_MAX; edits++) {
    const complete = paths.find(({ x, y }) => x === old.length && y === next.length);
    if (complete) return linesOf(complete, old, next);
    paths = [...paths, undefined].map((inserts, index) => {
      const removes = paths[index - 1];
      const isRemoval = !inserts || (removes && removes.x >= inserts.x);
      return isRemoval ? slide(removes, removes.x + 1, removes.y) : slide(inserts, inserts.x, inserts.y + 1);
    });
  }
  return [...old.map((line) => ['-', line]), ...next.map((line) => ['+', line])];
}

/** Follows a path back to its start, and returns its lines in order. */
function linesOf(path, old, next) {
  const lines = [];
  for (let { from, x, y } = path; ; { from, x, y } = from) {
    const isRemoval = from && x - y > from.x - from.y;
    const firstEqual = (from?.x ?? 0) + (isRemoval ? 1 : 0);
    while (x > firstEqual) lines.push([' ', old[--x]]);
    if (!from) return lines.reverse();
    lines.push(isRemoval ? ['-', old[from.x]] : ['+', next[from.y]]);
  }
}

/** Cuts long lines to the part that differs. */
function shorten(lines) {
  const shortened = [];
  for (let index = 0; index < lines.length; ) {
    const take = (wanted) => {
      const run = [];
      while (lines[index]?.[0] === wanted) run.push(lines[index++][1]);
      return run;
    };
    const [removed, added] = [take('-'), take('+')];
    removed.forEach((line, at) => shortened.push(['-', excerpt(line, added[at])]));
    added.forEach((line, at) => shortened.push(['+', excerpt(line, removed[at])]));
    if (removed.length + added.length > 0) continue;
    const [sign, line] = lines[index++];
    shortened.push([sign, cut(line, 0, 2 * CONTEXT_BYTES)]);
  }
  return shortened;
}

/** Leaves out most of what a line has in common with its `other` version at both ends. */
function excerpt(line, other = '') {
  const shared = Math.min(line.length, other.length);
  let head = 0;
  while (head < shared && line[head] === other[head]) head++;
  let tail = 0;
  while (head + tail < shared && line.at(-1 - tail) === other.at(-1 - tail)) tail++;
  return cut(line, Math.max(0, head - CONTEXT_BYTES), line.length - tail + CONTEXT_BYTES);
}

/** Returns a part of a line, widened to whole UTF-8 characters. */
function cut(line, start, end) {
  const continues = (index) => /[\x80-\xbf]/.test(line.charAt(index));
  // A character has up to three bytes after its first.
  for (let step = 0; step < 3; step++) {
    if (start > 0 && continues(start)) start--;
    if (continues(end)) end++;
  }
  return (start > 0 ? ELLIPSIS : '') + line.slice(start, end) + (end < line.length ? ELLIPSIS : '');
}

/** Replaces each run of lines that are far from any change with its length. */
function foldUnchanged(lines) {
  const isNearChange = (index) =>
    lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(([sign]) => sign !== ' ');
  const folded = [];
  for (let index = 0; index < lines.length; ) {
    const first = index;
    while (index < lines.length && !isNearChange(index)) index++;
    folded.push(index > first ? ['⋯', count(index - first, 'unchanged line')] : lines[index++]);
  }
  return folded;
}
