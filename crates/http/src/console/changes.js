// The live feed of changes under a prefix, and its older pages.
//
// A cluster can change keys faster than a page can show them. So the feed only counts the events of a
// watch, and reads the newest changes from the history a few times per second.

import * as api from './api.js';
import { fromField, toLabel } from './bytes.js';
import { button, fill, h, keepFocus, notice, patch, table } from './dom.js';
import { clock, count, dateTime, integer } from './format.js';
import { monitor, read } from './monitor.js';
import { link, prefixForm, readableKeys, staleNotice } from './paths.js';
import { keyRange, may, prefixRange } from './session.js';
import { undoButton } from './undo.js';
import { preview } from './value.js';

const PAGE_CHANGES = 100;
const PAGE_REVISIONS = 30;
// The changes to read if large revisions leave a page short.
const CHANGES_MAX = 1000;
// A larger revision links to its own page, so that it does not push the others out of view.
const REVISION_ROWS_MAX = 5;
const RENDER_MS = 400;
const RETRY_MS = 1000;
const POLL_MS = 500;
// After a poll with this many events, more may be waiting, so the next poll starts at once.
const BACKLOG_EVENTS = 10;
const PREVIEW_BYTES = 120;

/**
 * Counts the events of a watch. It polls, because a browser has only six HTTP/1 connections to a
 * member for all its tabs, and a stream would keep one.
 */
class Feed {
  state = 'connecting';
  /** Why the feed is interrupted or has a gap. */
  problem = null;
  total = 0;
  connections = 0;
  #prefix;
  #lastId;

  constructor(prefix) {
    this.#prefix = prefix;
  }

  /** Continues after the last event, and reconnects until `signal` aborts. */
  async follow(signal) {
    while (!signal.aborted) {
      let delayMs = POLL_MS;
      try {
        // A hidden tab catches up when it is shown.
        if (!document.hidden && (await this.#poll(signal)) >= BACKLOG_EVENTS) continue;
      } catch (error) {
        if (signal.aborted) return;
        if (error.status === 403) {
          this.state = 'stopped';
          this.problem = error.message;
          return;
        }
        if (error.status === 410) {
          this.#lastId = undefined;
          this.problem = `Some changes before ${clock(Date.now())} are not counted, because they were compacted.`;
        }
        this.state = 'reconnecting';
        delayMs = RETRY_MS;
      }
      await new Promise((resolve) => setTimeout(resolve, delayMs));
    }
  }

  /** Returns the number of new events. */
  async #poll(signal) {
    const query = { prefix: this.#prefix, last_event_id: this.#lastId, wait: '10ms' };
    const { events, last_event_id: lastId } = await api.call('GET', 'v1/watch', { query });
    signal.throwIfAborted();
    if (this.state !== 'live') this.connections++;
    this.state = 'live';
    this.#lastId = lastId;
    this.total += events.length;
    return events.length;
  }
}

/** Draws one change. Only the first row of a revision has the time, the user and the button from `undo`. */
function row(change, isFirst, undo) {
  // Cut before decoding: a value can have megabytes. Base64 needs a multiple of four characters.
  for (const name of ['value', 'value_base64'].filter((name) => name in change)) {
    change[name] = change[name].slice(0, 2 * PREVIEW_BYTES);
  }
  const key = fromField(change, 'key');
  const value = fromField(change, 'value');
  return h(
    isFirst ? 'tr' : 'tr.continued',
    {},
    h('td.muted', { title: change.time }, isFirst && dateTime(change.time)),
    h('td', {}, isFirst && integer(change.revision)),
    h('td', {}, isFirst && change.user),
    h('td', {}, h(`span.badge.${change.type}`, {}, change.type)),
    h('td.mono', {}, h('a', { href: link('key', { key }) }, toLabel(key))),
    h('td.mono.muted', {}, value && preview(value.slice(0, PREVIEW_BYTES), value.length)),
    h('td', {}, isFirst && may('write', keyRange(key)) && undo(change.revision)),
  );
}

/**
 * Returns a function that draws the Undo button of a revision on this page. The history's oldest
 * revision gets none if a compaction has discarded what it replaced, which only the member knows.
 */
async function undoButtons({ changes, oldest }, prefix) {
  // A revision may also have changed keys that the page does not show.
  const scope = may('read', prefixRange('')) ? {} : { prefix };
  const isLost = changes.at(-1)?.revision === oldest.revision && (await isCompacted(prefix, oldest.revision - 1));
  return (revision) =>
    isLost && revision === oldest.revision ? h('small.muted', {}, 'compacted') : undoButton({ ...scope, revision });
}

async function isCompacted(prefix, revision) {
  try {
    await read('v1/history', { prefix, since: revision, at: revision + 1, limit: 1 });
    return false;
  } catch (error) {
    if (error.status === 410) return true;
    throw error;
  }
}

const groupByRevision = (changes) => [...Map.groupBy(changes, ({ revision }) => revision)];

/** Reads the changes up to revision `at`, and continues once if they span too few revisions for a page. */
async function readChanges(prefix, at) {
  const first = await read('v1/history', { prefix, at, limit: PAGE_CHANGES });
  const hasMore = first.cursor && first.changes.length === PAGE_CHANGES;
  if (!hasMore || groupByRevision(first.changes).length > PAGE_REVISIONS) return first;

  try {
    const rest = await read('v1/history', { prefix, at, cursor: first.cursor, limit: CHANGES_MAX - PAGE_CHANGES });
    return { ...rest, changes: [...first.changes, ...rest.changes] };
  } catch (error) {
    if (error.status !== 410) throw error;
    // A compaction has passed the cursor.
    return read('v1/history', { prefix, at, limit: CHANGES_MAX });
  }
}

/** Returns the `rows` of the revisions up to `at`, and the parameters of the `older` page or the `oldest` moment. */
async function revisionsPage({ prefix, at }) {
  const page = await readChanges(prefix, at);
  const revisions = groupByRevision(page.changes);
  const shown = revisions.slice(0, PAGE_REVISIONS);
  if (shown.length === 0) return { rows: [], oldest: page.oldest };

  const undo = await undoButtons(page, prefix);
  const rows = shown.flatMap(([revision, changes], position) => {
    const first = changes.slice(0, REVISION_ROWS_MAX).map((change, index) => row(change, index === 0, undo));
    const mayContinue = page.cursor && position === revisions.length - 1;
    if (first.length === changes.length && !mayContinue) return first;
    const total = integer(changes.length);
    const label = mayContinue ? `Show all changes (at least ${total})` : `Show all ${total} changes`;
    const all = h('td', { colspan: 3 }, h('a', { href: link('changes', { prefix, revision }) }, label));
    return [...first, h('tr.continued', {}, h('td'), h('td'), h('td'), h('td'), all)];
  });
  const [last] = shown.at(-1);
  const hasOlder = (page.cursor || shown.length < revisions.length) && last > page.oldest.revision;
  return hasOlder ? { rows, older: { at: last - 1 } } : { rows, oldest: page.oldest };
}

/** Like `revisionsPage`, for the changes of one revision. */
async function singleRevision({ prefix, revision, cursor }) {
  const page = await read('v1/history', { prefix, at: revision, cursor, limit: PAGE_CHANGES });
  const changes = page.changes.filter((change) => String(change.revision) === revision);
  const hasOlder = page.cursor && changes.length === page.changes.length;
  const undo = await undoButtons({ ...page, changes }, prefix);
  const rows = changes.map((change, index) => row(change, index === 0, undo));
  return { rows, older: hasOlder && { revision, cursor: page.cursor } };
}

function historyStart({ revision, time }) {
  return h(
    'p.muted.history-start',
    {},
    `The history begins at revision ${integer(revision)} (${dateTime(time)}). `,
    'Earlier changes are compacted. To find or undo them in your backups, run ',
    h('code', {}, 'raftkv history --from LOCATION'),
    '.',
  );
}

export function changesView(parameters, signal) {
  const { prefix = '', at, revision } = parameters;
  const isLive = !at && !revision;
  let title = 'Changes';
  if (revision) title = `Changes in revision ${revision}`;
  else if (at) title = `Changes up to revision ${at}`;
  const heading = h('h1.grow', {}, title);
  const filter = prefixForm('changes', prefix, 'Watch');
  if (!may('read', prefixRange(prefix))) return h('div.stack', {}, heading, h('div.row', {}, filter), readableKeys('changes'));

  const feed = new Feed(prefix);
  const state = h('span.row');
  const problem = h('div', { role: 'status' });
  const list = h('section.card.list');
  const toggle = button('Pause', () => (connection.signal.aborted ? resume() : pause()));
  let connection;
  let shownVersion;
  let isLoading = false;

  function resume() {
    connection = new AbortController();
    feed.state = 'connecting';
    feed.follow(connection.signal);
    fill(toggle, 'Pause');
  }

  // A paused feed sends no requests, and resumes without a gap.
  function pause() {
    connection.abort();
    feed.state = 'paused';
    fill(toggle, 'Resume');
    render();
  }

  function render() {
    // The member rejects polls only some seconds after it has lost its leader.
    const shown = monitor.isStale && feed.state === 'live' ? 'reconnecting' : feed.state;
    patch(state, h('span.muted', {}, count(feed.total, 'new change')), h(`span.badge.${shown}`, {}, shown));
    patch(problem, monitor.isStale ? staleNotice() : feed.problem && notice('warning', feed.problem));

    // The list is out of date after each event, and after each reconnection.
    const version = `${feed.connections} ${feed.total}`;
    const isFirstLoad = shownVersion === undefined && feed.state !== 'stopped';
    const isOutdated = feed.state === 'live' && version !== shownVersion;
    if ((isFirstLoad || isOutdated) && !isLoading) load(version);
  }

  async function load(version) {
    isLoading = true;
    // The next render retries. The state of the feed shows that the member is unavailable.
    const content = await readPage().catch(() => null);
    isLoading = false;
    if (!content) return;
    shownVersion = version;
    await keepFocus(list, () => patch(list, content));
  }

  async function readPage() {
    const { rows, older, oldest } = await (revision ? singleRevision : revisionsPage)(parameters);
    return [
      rows.length > 0
        ? table('table.changes', ['Time', 'Revision', 'User', 'Type', 'Key', 'Value', 'Action'], rows)
        : h('p.empty', {}, isLive ? 'Changes appear here as clients write.' : 'This page has no changes.'),
      older && h('div.row', {}, h('a.button.small', { href: link('changes', { prefix, ...older }) }, 'Older changes')),
      oldest?.revision > 1 && historyStart(oldest),
    ];
  }

  const view = (...controls) =>
    h('div.stack', {}, h('div.row', {}, heading, controls), h('div.row', {}, filter), problem, list);
  if (!isLive) {
    readPage().then(
      (content) => fill(list, content),
      (error) => list.replaceWith(notice('error', error.message)),
    );
    return view(h('a.button', { href: link('changes', { prefix }) }, 'Newest changes'));
  }

  const timer = setInterval(render, RENDER_MS);
  signal.addEventListener('abort', () => {
    clearInterval(timer);
    connection.abort();
  });
  resume();
  render();
  return view(state, toggle);
}
