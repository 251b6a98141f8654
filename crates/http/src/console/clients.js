// The clients of this member, the busiest first.

import * as api from './api.js';
import { h, patch, table } from './dom.js';
import { count, integer, short, size } from './format.js';
import { follow } from './monitor.js';

const COLUMNS = [
  'Address',
  'User',
  'Connections',
  'Watchers',
  'Memory',
  'Leases/s',
  'Requests/s',
  'In/s',
  'Out/s',
  'Recent request',
];

export function clientsView(_parameters, signal) {
  const body = h('div.stack');

  async function load() {
    const { member, clients, omitted } = await api.call('GET', 'v1/clients');
    patch(
      body,
      h(
        'section.card.list',
        {},
        h(
          'div.row',
          {},
          h('h2.grow', {}, `Member ${member}`, h('span.muted', {}, count(clients.length + omitted, 'client'))),
          h('small.muted', {}, 'For all members, run ', h('code', {}, 'raftkv clients')),
        ),
        h('div.clients', { tabindex: 0, role: 'region', 'aria-label': 'Clients' }, table('table', COLUMNS, clients.map(row))),
        omitted > 0 && h('p.empty', {}, `And ${count(omitted, 'less busy client')}.`),
        h('p.muted', {}, 'Each open console counts as a client, with several requests per second.'),
      ),
    );
  }

  follow(body, load, signal, () => 'Only the role root may list clients.');
  return h('div.stack', {}, h('h1', {}, 'Clients'), body);
}

function row(client) {
  const none = () => h('span.muted', {}, 'none');
  const cells = [
    h('strong', {}, client.address),
    client.user || none(),
    integer(client.connections),
    integer(client.watchers),
    size(client.memory_bytes),
    short(client.leases_per_second),
    short(client.requests_per_second),
    size(Math.round(client.received_bytes_per_second)),
    size(Math.round(client.sent_bytes_per_second)),
    client.recent_request ? h('span.mono', {}, client.recent_request) : none(),
  ];
  return h(
    'tr',
    {},
    cells.map((cell, index) => h('td', { 'data-column': COLUMNS[index] }, cell)),
  );
}
