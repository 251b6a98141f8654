// Draws the members on a ring, with their timers, their links, their clients and the messages of one step.

/* global h, termColor -- dom.js */
/* exported drawDiagram, tone */
'use strict';

const WIDTH = 440;
const RING_RADIUS_X = 150;
const MEMBER_RADIUS = 23;
const TIMER_RADIUS = MEMBER_RADIUS + 5;
/** The room above and below the ring, for a member and its two lines of text. */
const MARGIN = 70;
/** The distance of a message from its link, which keeps the two directions apart. */
const LANE_OFFSET = 10;
const FLIGHT_MILLIS = 900;

/** Draws a state. The messages either fly, or have left an arrow behind. */
function drawDiagram({ state, step, memberCount, isInFlight }) {
  const { height, position } = ring(memberCount);
  const members = [...state.members.values()];
  const ids = [...state.members.keys()];
  const links = ids.flatMap((one) => ids.filter((other) => one < other).map((other) => [one, other]));
  const lanes = toLanes(step.messages, position);
  const clients = [...state.clients.values()].filter((client) => isActive(client, step));
  const newestClients = new Map(clients.map((client) => [client.member, client]));
  const label = members.map(({ id, role, term, vote }) => `Member ${id}: ${role}, ${describeTerm(term, vote)}.`);
  const timers = [...state.timers.values()].filter(
    ({ member, timeout }) => timeout > 0 && state.members.get(member).role !== 'leader',
  );
  label.push(...timers.map(describeTimer));
  return h(
    'svg',
    { viewBox: `0 0 ${WIDTH} ${height}`, role: 'img', 'aria-label': label.join(' ') },
    links.map((link) => drawLink(link, state.network, position)),
    !isInFlight && lanes.map(drawArrow),
    members.map((member) => drawMember(member, position(member.id))),
    Array.from(newestClients.values(), (client) => drawClient(client, position(client.member))),
    timers.map((timer) => drawTimer(timer, position(timer.member))),
    lanes.map((lane) => (isInFlight ? drawFlight(lane) : drawArrival(lane))),
  );
}

/** Places member 1 at the top, and the others clockwise. */
function ring(memberCount) {
  const radiusY = memberCount > 5 ? 118 : 100;
  const position = (id) => {
    const angle = (2 * Math.PI * (id - 1)) / memberCount;
    const x = WIDTH / 2 + RING_RADIUS_X * Math.sin(angle);
    const y = MARGIN + radiusY * (1 - Math.cos(angle));
    return { x, y, isUpper: Math.cos(angle) > 0 };
  };
  const lowest = position(Math.floor(memberCount / 2) + 1);
  return { height: lowest.y + MARGIN, position };
}

function between(start, end, fraction) {
  return { x: start.x + (end.x - start.x) * fraction, y: start.y + (end.y - start.y) * fraction };
}

function translate({ x, y }) {
  return `translate(${x}px, ${y}px)`;
}

function drawLine(start, end) {
  return h('line', { x1: start.x, y1: start.y, x2: end.x, y2: end.y });
}

function drawLink(ids, network, position) {
  const [start, end] = ids.map(position);
  const isCut = network.cut.some((link) => link.every((id) => ids.includes(id)));
  if (!isCut) return h('g.lab-link', {}, drawLine(start, end));
  const cross = h('path', { d: 'M-5 -5L5 5M-5 5L5 -5', style: `transform: ${translate(between(start, end, 0.5))}` });
  return h('g.lab-link.lab-cut', {}, drawLine(start, end), cross);
}

function describeTerm(term, vote) {
  return vote === 0 ? `term ${term}` : `term ${term}, vote: ${vote}`;
}

function drawMember({ id, role, term, vote }, center) {
  // The text leans away from the ring, where the messages are.
  const textX = (center.x - WIDTH / 2) / 8;
  const textY = center.isUpper ? -MEMBER_RADIUS - 35 : MEMBER_RADIUS + 19;
  return h(
    'g.lab-member',
    { 'data-role': role, style: `${termColor(term)}; transform: ${translate(center)}` },
    h('circle.lab-disc', { r: MEMBER_RADIUS }),
    h('text.lab-id', {}, id),
    h('text.lab-role', { x: textX, y: textY }, role),
    term > 0 && h('text.lab-term', { x: textX, y: textY + 16 }, describeTerm(term, vote)),
  );
}

function describeTimer({ member, elapsed, timeout }) {
  return `Election timer of member ${member}: ${timeout - elapsed} of ${timeout} ticks left.`;
}

/** Draws the rest of an election timeout as an arc around its member. */
function drawTimer({ elapsed, timeout }, center) {
  const left = timeout - elapsed;
  return h(
    'g.lab-timer',
    { style: `transform: ${translate(center)}` },
    h('circle', { r: TIMER_RADIUS }),
    h('circle.lab-arc', { r: TIMER_RADIUS, pathLength: timeout, 'stroke-dasharray': `${left} ${timeout}` }),
    left === 0 && drawPill('timeout', { x: 0, y: MEMBER_RADIUS - 2 }),
  );
}

/** Whether a client is waiting, or gets its response in this step. */
function isActive(client, step) {
  return !step.before.clients.get(client.id)?.response;
}

function drawClient({ response }, member) {
  const side = member.x < WIDTH / 2 ? -1 : 1;
  const center = { x: member.x + side * (MEMBER_RADIUS + 37), y: member.y };
  const edge = { x: member.x + side * MEMBER_RADIUS, y: member.y };
  return h('g.lab-client', { 'data-waiting': response === null }, drawLine(edge, center), drawPill('client', center));
}

function drawPill(label, center) {
  const width = 14 + 6.5 * label.length;
  return h(
    'g.lab-pill',
    { style: `transform: ${translate(center)}` },
    h('rect', { x: -width / 2, y: -10, width, height: 20, rx: 10 }),
    // The width is an estimate, so the text adapts to it in any font.
    h('text', { textLength: width - 14, lengthAdjust: 'spacingAndGlyphs' }, label),
  );
}

/** Returns a path for each direction of a link that has messages. A lost message stops halfway. */
function toLanes(messages, position) {
  const byDirection = Map.groupBy(messages, ({ from, to }) => `${from} ${to}`);
  return Array.from(byDirection.values(), (group) => {
    const message = group.find(({ lost }) => !lost) ?? group[0];
    const [from, to] = [position(message.from), position(message.to)];
    const angle = Math.atan2(to.y - from.y, to.x - from.x);
    const isTwoWay = byDirection.has(`${message.to} ${message.from}`);
    const offset = isTwoWay ? LANE_OFFSET : 0;
    const shift = ({ x, y }) => ({ x: x - offset * Math.sin(angle), y: y + offset * Math.cos(angle) });
    const gap = (MEMBER_RADIUS + 10) / Math.hypot(to.x - from.x, to.y - from.y);
    const start = shift(between(from, to, gap));
    const end = shift(between(from, to, message.lost ? 0.5 : 1 - gap));
    const more = group.length > 1 ? ` +${group.length - 1}` : '';
    return { message, start, end, angle, label: shortLabel(message) + more };
  });
}

function drawArrow({ message, start, end, angle }) {
  const head = h('path', { d: 'M2 0L-9 -5V5Z', style: `transform: ${translate(end)} rotate(${angle}rad)` });
  return h('g.lab-arrow', { 'data-tone': tone(message) }, drawLine(start, end), !message.lost && head);
}

function drawFlight({ message, start, end, label }) {
  const pill = drawPill(label, end);
  pill.animate({ transform: [translate(start), translate(end)] }, { duration: FLIGHT_MILLIS, easing: 'ease-in-out' });
  return h('g', { 'data-tone': tone({ ...message, lost: false }) }, pill);
}

function drawArrival({ message, start, end, label }) {
  const pill = message.lost ? drawPill(`× ${label}`, end) : drawPill(label, between(start, end, 0.45));
  return h('g', { 'data-tone': tone(message) }, pill);
}

/** Classifies a message, for its color. */
function tone({ kind, fields, lost }) {
  if (lost) return 'lost';
  if (/denied|rejected/.test(fields)) return 'no';
  return kind.endsWith('Reply') ? 'yes' : 'request';
}

/** Returns the gist of a message. The list beside the diagram has all fields. */
function shortLabel({ kind, fields }) {
  switch (kind) {
    case 'PreVote':
      return 'pre-vote?';
    case 'RequestVote':
      return 'vote?';
    case 'PreVoteReply':
    case 'RequestVoteReply':
      return fields.includes('granted') ? 'yes' : 'no';
    case 'AppendEntries':
      return fields.match(/\[(.*)\]/)[1].replace(/ .*/, '…') || 'empty';
    case 'AppendEntriesReply':
      return fields.includes('success') ? 'ok' : 'no';
    case 'Heartbeat':
      return '♥\uFE0E';
    case 'HeartbeatReply':
      return 'ok';
    default:
      return kind;
  }
}
