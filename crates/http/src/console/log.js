// Draws the end of each member's log, colored by term.

import { h } from './dom.js';
import { integer } from './format.js';

const CELLS = 32;
const CELLS_PER_LABEL = 8;
const COLORS = 5;

/**
 * Returns the range of log indexes to draw. Each member's log is a strip of cells that starts at
 * index `first + 1`, with `step` entries per cell. All strips use the same range, so a lagging
 * member's strip is shorter.
 */
export function logWindow(members) {
  const positions = members.flatMap(({ position }) => position ?? []);
  const last = Math.max(...positions.map(({ stored, committed }) => Math.max(stored, committed)));
  const behind = last - Math.min(...positions.map(({ applied }) => applied));
  const step = 2 ** Math.max(0, Math.ceil(Math.log2(behind / (CELLS / 2))));
  // The window moves in jumps, so that new entries visibly fill the cells at its end.
  const end = (Math.floor(last / step / CELLS_PER_LABEL) + 1) * CELLS_PER_LABEL;
  return { first: Math.max(0, end - CELLS) * step, step };
}

/** Returns the term of a member's entry, or undefined if the entry is too old. */
export const termAt = ({ log_terms }, index) => log_terms.find((start) => start.index <= index)?.term;

export const stateAt = ({ committed }, index) => (index <= committed ? 'committed' : 'stored');

export const termClass = (term) => (term === undefined ? '' : `.term-${term % COLORS}`);

/** Returns a member's position. For an unreachable member, that is the one that was last seen. */
export const lastPosition = (member) => member.position ?? member.lastSeen?.position;

/** Draws one member's log, with its indexes and its vote below it. */
export function logStrip(member, { first, step }, vote) {
  const position = lastPosition(member);
  const indexes = Array.from({ length: CELLS }, (_, cell) => first + cell * step + 1);
  const cell = (index) => {
    if (!position || index > position.stored) return h('i.missing');
    const term = termAt(position, index);
    const state = stateAt(position, index);
    const title = `Index ${integer(index)}, term ${term ?? 'unknown'}, ${state}`;
    return h(`i.${state}${termClass(term)}`, { title }, term < 100 && term);
  };
  const labels = indexes.filter((_, cell) => cell % CELLS_PER_LABEL === 0);
  const number = (name) => h('span', {}, `${name} `, h('b', {}, integer(position[name])));
  return h(
    member.position ? 'div.log' : 'div.log.frozen',
    {},
    h('div.cells', { 'aria-hidden': 'true' }, indexes.map(cell)),
    h('div.scale', { 'aria-hidden': 'true' }, labels.map((index) => h('span', {}, integer(index)))),
    h('div.indexes', {}, position && ['stored', 'committed', 'applied'].map(number), vote && h('b', {}, vote)),
  );
}
