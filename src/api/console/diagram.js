// Draws the members around a circle, and the end of each one's log.

import { h } from './dom.js';
import { duration, integer } from './format.js';

const [WIDTH, HEIGHT] = [420, 330];
// Leaves room for a member and its name.
const MARGIN = 66;
const NAME_CHARS_MAX = 18;
const CELLS = 32;

export const roleOf = ({ isUp, position, votes }) =>
  position?.role ?? (!isUp ? 'unreachable' : votes ? 'voter' : 'learner');

/** Draws each member, and a line from the leader to each of its followers. */
export function diagram({ members, leader }) {
  const radius = members.length > 5 ? 28 : 36;
  // The members are on an ellipse, which is stretched to fill the height whatever their number.
  const angles = members.map((_, index) => (2 * Math.PI * index) / members.length);
  const depths = angles.map((angle) => 1 - Math.cos(angle));
  const place = (member) => {
    const index = members.indexOf(member);
    const depth = members.length > 1 ? depths[index] / Math.max(...depths) : 0.5;
    return { x: WIDTH / 2 + (WIDTH / 2 - MARGIN) * Math.sin(angles[index]), y: MARGIN + (HEIGHT - 2 * MARGIN) * depth };
  };
  const edge = (member) => {
    const [from, to] = [place(leader), place(member)];
    const seconds = member.position?.round_trip_seconds;
    return h(
      member.isUp ? 'g.edge' : 'g.edge.broken',
      {},
      h('line', { x1: from.x, y1: from.y, x2: to.x, y2: to.y }),
      seconds != null && h('text', { x: (from.x + to.x) / 2, y: (from.y + to.y) / 2 + 4 }, duration(seconds)),
    );
  };
  const node = (member) => {
    const { x, y } = place(member);
    const name = member.name.length > NAME_CHARS_MAX ? `${member.name.slice(0, NAME_CHARS_MAX - 1)}…` : member.name;
    // The name goes on the side that has no lines.
    const nameY = y < HEIGHT / 2 - 1 ? y - radius - 12 : y + radius + 22;
    return h(
      `g.node.${roleOf(member)}`,
      {},
      h('circle.ring', { cx: x, cy: y, r: radius + 5 }),
      h('circle', { cx: x, cy: y, r: radius }),
      h('text.role', { x, y: member.position ? y - 1 : y + 4 }, member.isUp ? roleOf(member) : 'down'),
      h('text.term', { x, y: y + 14 }, member.position && `term ${member.position.term}`),
      h('text.name', { x, y: nameY }, name),
    );
  };
  const label = members.map((member) => `${member.name}: ${roleOf(member)}`).join(', ');
  return h(
    'svg.diagram',
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': label },
    h('g', {}, leader && members.filter((member) => member !== leader).map(edge)),
    h('g', {}, members.map(node)),
  );
}

/**
 * Returns the log indexes that the strips show: `first`, and `step` entries for each cell. All
 * members share them, so that a member that lags has a shorter strip.
 */
export function logWindow(members) {
  const positions = members.flatMap(({ position }) => position ?? []);
  const last = Math.max(...positions.map(({ stored, committed }) => Math.max(stored, committed)));
  const behind = last - Math.min(...positions.map(({ applied }) => applied));
  const step = 2 ** Math.max(0, Math.ceil(Math.log2(behind / (CELLS / 2))));
  // The window moves in jumps, so that new entries visibly fill the cells at its end.
  const end = (Math.floor(last / step / 8) + 1) * 8;
  return { first: Math.max(0, end - CELLS) * step, step };
}

/** Draws one member's log, as cells that are applied, committed, stored or missing. */
export function logStrip(position, { first, step }) {
  const cell = (_, index) => {
    const entry = first + index * step + 1;
    const state = ['applied', 'committed', 'stored'].find((name) => position?.[name] >= entry) ?? 'missing';
    return h(`i.${state}`);
  };
  const number = (name) => h('span', {}, h(`i.${name}`), ` ${name} `, position ? integer(position[name]) : '–');
  return h(
    'div.log',
    {},
    h('div.cells', { 'aria-hidden': 'true' }, Array.from({ length: CELLS }, cell)),
    h('div.indexes', {}, ['applied', 'committed', 'stored'].map(number)),
  );
}
