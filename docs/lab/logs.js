// Draws the logs as the Raft paper does: a row for each member, and a column for each index.

/* global h, termColor -- dom.js */
/* exported drawLogs, drawLegend */
'use strict';

/** Draws the logs of `state`, and highlights the entries that `before` does not have. */
function drawLogs({ state, before, indexes }) {
  const headings = ['ID', 'commit', ...indexes].map((text) => h('th', { scope: 'col' }, text));
  const rows = Array.from(state.members.values(), (member) =>
    h(
      'tr',
      { 'data-role': member.role },
      h('th', { scope: 'row' }, member.id),
      h('td.lab-commit', {}, member.commit || '-'),
      indexes.map((index) => drawEntry(index, member, before.members.get(member.id), state.entries)),
    ),
  );
  const attributes = { style: `--columns: ${indexes.length}` };
  return h('table', attributes, h('thead', {}, h('tr', {}, headings)), h('tbody', {}, rows));
}

function drawEntry(index, member, earlier, entries) {
  const term = member.log[index - 1];
  if (term === undefined) return h('td.lab-slot');
  const holds = entries.get(`${index}@${term}`);
  const attributes = {
    title: `${index}@${term}: ${holds}`,
    style: termColor(term),
    'data-committed': index <= member.commit,
    'data-new': earlier?.log[index - 1] !== term,
  };
  return h('td.lab-entry', attributes, h('b', {}, term), h('small', {}, abbreviate(holds)));
}

function abbreviate(holds) {
  return holds
    .replace(' = ', '=')
    .replace(/^profile of member \d+$/, 'setup')
    .replace(/^\w+ (\d+) .*(learner|voter)$/, '$2 $1');
}

function drawLegend() {
  const sample = (isCommitted) => h('span.lab-entry', { style: termColor(2), 'data-committed': isCommitted });
  return h(
    'p.lab-legend',
    {},
    h('span', {}, 'Entries show term and content.'),
    h('span', {}, sample(false), 'stored'),
    h('span', {}, sample(true), 'known to be committed'),
    h('span', {}, h('span.lab-timer-sample'), 'election timer'),
  );
}
