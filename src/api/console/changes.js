// The live feed of changes under a prefix.
//
// A cluster can change keys faster than a page can show them. So the feed counts every event, but
// parses and draws only the newest ones, a few times per second.

import * as api from './api.js';
import { fromField, toLabel } from './bytes.js';
import { button, fill, h, notice, patch, table } from './dom.js';
import { clock, count, integer } from './format.js';
import { link, prefixForm, readableKeys } from './keys.js';
import { may, prefixRange } from './session.js';

const ROWS_MAX = 100;
const RENDER_MS = 250;
const RETRY_MS = 1000;
const PREVIEW_BYTES = 120;

/** Follows the server-sent events of a watch. `EventSource` cannot send a token. */
class Feed {
  state = 'connecting';
  /** Why the feed is interrupted or has a gap. */
  problem = null;
  total = 0;
  #prefix;
  #lastId;
  #unparsed = [];
  #changes = [];

  constructor(prefix) {
    this.#prefix = prefix;
  }

  /** Continues after the last event, and reconnects until `signal` aborts. */
  async follow(signal) {
    while (!signal.aborted) {
      try {
        await this.#read(signal);
      } catch (error) {
        if (signal.aborted) return;
        if (error.status === 403) return Object.assign(this, { state: 'stopped', problem: error.message });
        if (error.status === 410) {
          this.#lastId = undefined;
          this.problem = `Some changes before ${clock(Date.now())} are missing, because the history no longer had them.`;
        }
      }
      this.state = 'reconnecting';
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  async #read(signal) {
    const response = await api.send('GET', 'v1/watch', {
      query: { prefix: this.#prefix, last_event_id: this.#lastId },
      signal,
    });
    this.state = 'live';
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = '';
    for (let chunk; !(chunk = await reader.read()).done;) {
      const events = (rest + chunk.value).split('\n\n');
      rest = events.pop();
      this.#lastId = events.findLast((event) => /^id: /m.test(event))?.match(/^id: (.*)/m)[1] ?? this.#lastId;
      const changes = events.filter((event) => event.startsWith('event: put') || event.startsWith('event: delete'));
      this.total += changes.length;
      this.#unparsed = [...this.#unparsed, ...changes.slice(-ROWS_MAX)].slice(-ROWS_MAX);
    }
  }

  /** Returns the newest changes, the newest first. */
  changes() {
    this.#changes = [...this.#unparsed.splice(0).reverse().map(parseEvent), ...this.#changes].slice(0, ROWS_MAX);
    return this.#changes;
  }
}

function parseEvent(event) {
  const json = JSON.parse(event.slice(event.indexOf('\ndata: ') + 7));
  // Cut before decoding: a value can have megabytes. Base64 needs a multiple of four characters.
  for (const name of ['value', 'value_base64'].filter((name) => name in json)) {
    json[name] = json[name].slice(0, 2 * PREVIEW_BYTES);
  }
  const value = fromField(json, 'value');
  return {
    time: clock(Date.now()),
    type: event.startsWith('event: put') ? 'put' : 'delete',
    revision: json.revision,
    key: fromField(json, 'key'),
    preview: toLabel(value.slice(0, PREVIEW_BYTES)) + (value.length > PREVIEW_BYTES ? '…' : ''),
  };
}

const row = ({ time, type, revision, key, preview }) =>
  h(
    'tr',
    {},
    h('td.muted', {}, time),
    h('td', {}, integer(revision)),
    h('td', {}, h(`span.badge.${type}`, {}, type)),
    h('td.mono', {}, h('a', { href: link('key', { key }) }, toLabel(key))),
    h('td.mono.muted', {}, preview),
  );

export function changesView({ prefix = '' }, signal) {
  const [heading, filter] = [h('h1.grow', {}, 'Changes'), prefixForm('changes', prefix, 'Watch')];
  if (!may('read', prefixRange(prefix))) return h('div.stack', {}, heading, filter, readableKeys('changes'));

  const feed = new Feed(prefix);
  const [state, problem, list] = [h('span.row'), h('div', { role: 'status' }), h('section.card')];
  const toggle = button('Pause', () => (connection.signal.aborted ? resume() : pause()));
  let connection;
  let shownTotal;

  function resume() {
    connection = new AbortController();
    feed.state = 'connecting';
    feed.follow(connection.signal);
    fill(toggle, 'Pause');
  }

  // A paused feed has no connection, and resumes without a gap.
  function pause() {
    connection.abort();
    feed.state = 'paused';
    fill(toggle, 'Resume');
    render();
  }

  function render() {
    const shown = feed.total > ROWS_MAX ? `, the last ${ROWS_MAX} shown` : '';
    patch(
      state,
      h('span.muted', {}, count(feed.total, 'change') + shown),
      h(`span.badge.${feed.state}`, {}, feed.state),
    );
    patch(problem, feed.problem && notice('warning', feed.problem));
    // A link must not change its target while it has the focus.
    if (shownTotal === feed.total || list.contains(document.activeElement)) return;
    shownTotal = feed.total;
    patch(
      list,
      feed.total > 0
        ? table('table.changes', ['Seen at', 'Revision', 'Type', 'Key', 'Value'], feed.changes().map(row))
        : h('p.empty', {}, 'Changes appear here as clients write.'),
    );
  }

  const timer = setInterval(render, RENDER_MS);
  signal.addEventListener('abort', () => {
    clearInterval(timer);
    connection.abort();
  });
  resume();
  render();
  return h('div.stack', {}, h('div.row', {}, heading, state, toggle), filter, problem, list);
}
