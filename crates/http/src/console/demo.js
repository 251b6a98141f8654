// Shows what only `raftkv demo` reports: the faults that the user has caused, the members' votes,
// and what their log entries hold.

import { h, notice } from './dom.js';
import { lastPosition, stateAt, termAt, termClass } from './log.js';
import { masked } from './mask.js';

/** Returns `{level, summary, advice}`: what the user did, its effect, and the commands that undo it. */
export function explainFaults({ faults, cluster, isConnected }) {
  const causes = faults.map(({ cause }) => cause).join(' ');
  const commands = new Set(faults.map(({ undo }) => undo));
  const advice = `Type \`${[...commands].join('; ')}\` in the demo to undo this.`;
  const verdict = (level, effect) => ({ level, summary: `${causes} ${effect}`, advice });
  if (!isConnected) return verdict('error', 'What you see is stale.');
  if (!cluster.hasQuorum) return verdict('error', 'Without a majority, nothing can be committed.');
  if (!cluster.leader) return verdict('warning', 'The majority is electing a leader.');
  return verdict('warning', 'The majority keeps working.');
}

/** Returns a member's vote in its current term, if it is known. */
export function describeVote({ id, position }) {
  if (!position?.log || position.log.term !== position.term) return null;
  const { vote } = position.log;
  if (vote === null) return 'has not voted';
  return vote === id ? 'voted for itself' : `voted for member-${vote}`;
}

/** Lists the last entries of all logs, newest first, with their state on each member. */
export function entryTable(members) {
  const logs = members.flatMap((member) => lastPosition(member)?.log ?? []);
  if (logs.length === 0) return null;
  // Entries with the same index and term are equal.
  const all = logs.flatMap((log) => log.entries ?? []);
  const distinct = new Map(all.map((entry) => [`${entry.index}@${entry.term}`, entry]));
  const entries = [...distinct.values()].sort((one, other) => other.term - one.term || other.index - one.index);
  const headings = ['Entry', 'Content', ...members.map(({ name }) => name)];
  return h(
    'div.entries',
    { tabindex: 0, role: 'region', 'aria-label': 'Log entries' },
    logs.map(({ error }) => error && notice('warning', `Cannot read a log: ${error}`)),
    h(
      'table',
      {},
      h('thead', {}, h('tr', {}, headings.map((text) => h('th', {}, text)))),
      h('tbody', {}, groupRuns(entries, members).map((run) => entryRow(run, members))),
    ),
  );
}

/** Returns whether a member has stored or committed an entry, or null if it lacks the entry. */
function stateOn(member, { index, term }) {
  const position = lastPosition(member);
  const hasEntry = position && index <= position.stored && termAt(position, index) === term;
  return hasEntry ? stateAt(position, index) : null;
}

/** Joins consecutive entries that look the same, so that clock ticks do not push the writes out of view. */
function groupRuns(entries, members) {
  const runs = [];
  for (const entry of entries) {
    const states = members.map((member) => stateOn(member, entry));
    const look = JSON.stringify([entry.term, entry.contents, states]);
    const run = runs.at(-1);
    if (run?.look === look && run.first === entry.index + 1) run.first = entry.index;
    else runs.push({ ...entry, first: entry.index, states, look });
  }
  return runs;
}

function entryRow({ first, index, term, contents, states }, members) {
  const indexes = first === index ? index : `${first}–${index}`;
  const content = ({ text, value, note }) =>
    h('div', {}, h('code', {}, text, value !== null && masked(value)), note && h('span.muted', {}, ` – ${note}`));
  const copy = (state) => state && h(`i.${state}${termClass(term)}`, {}, state);
  return h(
    'tr',
    {},
    h('td.mono', { title: `Index ${indexes}, term ${term}` }, `${indexes}@${term}`),
    h('td', {}, contents.map(content)),
    members.map((member, column) => h(member.position ? 'td' : 'td.frozen', {}, copy(states[column]))),
  );
}
