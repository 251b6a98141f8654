// Shows the lines in which two values differ.

import { toHexDump, toLine, toText } from './bytes.js';
import { h } from './dom.js';
import { count, indentJson, size } from './format.js';

const COMPARED_BYTES_MAX = 1024 * 1024;
// Browsers take seconds to lay out more.
const SHOWN_CHARS_MAX = 64 * 1024;
// The memory of the search grows with the square of the number of changed lines.
const EDITS_MAX = 2000;
const CONTEXT_LINES = 3;
const CONTEXT_CHARS = 100;
const LINE_TAGS = { '-': 'del', '+': 'ins', ' ': 'span', '⋯': 'span.muted' };

/** Draws the changed lines with their context. A value is null if the key does not exist. */
export function diff(before, after) {
  const rows = [];
  let charsLeft = SHOWN_CHARS_MAX;
  for (const [sign, line] of shorten(foldUnchanged(diffLines(toLines(before), toLines(after))))) {
    if (charsLeft <= 0) break;
    const text = `${sign} ${line}`;
    rows.push(h(LINE_TAGS[sign], {}, text.slice(0, charsLeft)));
    charsLeft -= text.length;
  }
  const isCut = [before, after].some((value) => value?.length > COMPARED_BYTES_MAX);
  return [
    h('div.diff.mono', { tabindex: 0, role: 'group', 'aria-label': 'Difference' }, rows),
    charsLeft <= 0 && h('p.muted', {}, 'This is only the start of the difference.'),
    isCut && h('p.muted', {}, `The comparison covers only the first ${size(COMPARED_BYTES_MAX)}.`),
  ];
}

/** Returns a value as lines that compare well: indented JSON, text with visible control characters, or hex. */
function toLines(value) {
  if (value === null) return [];
  const start = value.slice(0, COMPARED_BYTES_MAX);
  const text = toText(value);
  if (text === null) return toHexDump(start).split('\n');
  return (start === value && indentJson(text)?.split('\n')) || start.split('\n').map(toLine);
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

/** Cuts long lines to the part that differs, and makes the spaces at the end of a changed line visible. */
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
    shortened.push([sign, cut(line, 0, 2 * CONTEXT_CHARS)]);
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
  const text = cut(line, Math.max(0, head - CONTEXT_CHARS), line.length - tail + CONTEXT_CHARS);
  const trimmed = text.trimEnd();
  return trimmed + text.slice(trimmed.length).replaceAll(' ', '\\x20');
}

const cut = (line, start, end) => `${start > 0 ? '…' : ''}${line.slice(start, end)}${end < line.length ? '…' : ''}`;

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
