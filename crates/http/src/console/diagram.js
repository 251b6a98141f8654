// Draws the members around a circle.

import { h } from './dom.js';
import { duration } from './format.js';

const WIDTH = 420;
const HEIGHT = 330;
// Leaves room for a member and its name.
const MARGIN = 66;
const NAME_CHARS_MAX = 18;

export function roleOf({ isUp, position, votes }) {
  if (position?.role) return position.role;
  if (!isUp) return 'unreachable';
  return votes ? 'voter' : 'learner';
}

/** Draws each member, and lines from the leader or from an isolated member to the others. */
export function diagram({ members, leader, self, isIsolated }) {
  const radius = members.length > 5 ? 28 : 36;
  // The members are on an ellipse, which is stretched to fill the height whatever their number.
  const angles = members.map((_, index) => (2 * Math.PI * index) / members.length);
  const depths = angles.map((angle) => 1 - Math.cos(angle));
  const place = (member) => {
    const index = members.indexOf(member);
    const depth = members.length > 1 ? depths[index] / Math.max(...depths) : 0.5;
    return { x: WIDTH / 2 + (WIDTH / 2 - MARGIN) * Math.sin(angles[index]), y: MARGIN + (HEIGHT - 2 * MARGIN) * depth };
  };
  const center = isIsolated && members.includes(self) ? self : leader;
  const edge = (member) => {
    const from = place(center);
    const to = place(member);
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
      h('text.role', { x, y: member.position ? y - 1 : y + 4 }, member.isUp || member.position ? roleOf(member) : 'no reply'),
      h('text.term', { x, y: y + 14 }, member.position && `term ${member.position.term}`),
      h('text.name', { x, y: nameY }, name),
    );
  };
  const label = members.map((member) => `${member.name}: ${roleOf(member)}`).join(', ');
  return h(
    'svg.diagram',
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': label },
    h('g', {}, center && members.filter((member) => member !== center).map(edge)),
    h('g', {}, members.map(node)),
  );
}
