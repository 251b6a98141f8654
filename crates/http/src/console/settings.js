// The card of the settings that all voters share.

import { h, notice, table } from './dom.js';
import { list } from './format.js';

export function settings({ status, members }) {
  const nameOf = (id) => members.find((member) => String(member.id) === String(id))?.name ?? `member ${id}`;
  const outdated = status.upgrade_waits_for?.map(nameOf);
  const row = ({ name, value, capped_by, disagreement, waits_for }) => {
    const values = Object.entries(disagreement ?? {}).map(([id, own]) => `${own} on ${nameOf(id)}`);
    return h(
      'tr',
      {},
      h('td', {}, h('code', {}, `--${name}`)),
      h('td', {}, value),
      h(
        'td',
        {},
        capped_by && h('div', {}, `Capped by the memory of ${nameOf(capped_by)}`),
        disagreement && h('div', {}, h('span.badge.warning', {}, 'voters disagree'), ' ', values.join(', ')),
        waits_for && h('div', {}, `Unknown for ${list(waits_for.map(nameOf))}`),
      ),
    );
  };
  return h(
    'section.card.settings',
    {},
    h('h2', {}, 'Shared settings'),
    outdated && notice('warning', `The upgrade is waiting for ${list(outdated)}.`),
    table('table.wraps', ['Flag', 'In effect', 'Notes'], (status.settings ?? []).map(row)),
  );
}
