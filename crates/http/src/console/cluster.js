// The cluster view: health, members, charts, timeline and backup.

import * as api from './api.js';
import { charts, startTime } from './charts.js';
import { describeVote, entryTable, explainFaults } from './demo.js';
import { diagram, roleOf } from './diagram.js';
import { button, confirm, facts, h, notice, patch, showMissed, withCode } from './dom.js';
import { downloadControls } from './download.js';
import { clock, count, dateTime, duration, integer, size } from './format.js';
import { describeVerdict } from './health.js';
import { hints } from './hints.js';
import { logStrip, logWindow } from './log.js';
import { memory } from './memory.js';
import { monitor } from './monitor.js';
import { session } from './session.js';
import { settings } from './settings.js';

export function clusterView(_parameters, signal) {
  const view = h('div.stack');
  // The message about the last action in each card.
  const results = {};
  let version;
  const reporter = (subject) => (message) => {
    if (signal.aborted) return message && showMissed(subject, message);
    results[subject] = message;
    render();
  };
  const reportTransfer = reporter('Leadership transfer');
  const reportBackup = reporter('Backup');

  function outcome(subject) {
    // `patch` moves the children out of the elements that it gets, so it gets a copy.
    const message = results[subject]?.cloneNode(true);
    message?.append(' ', button('Dismiss', () => reporter(subject)(null), 'small'));
    return h('div', { role: 'status' }, message);
  }

  function render() {
    const { cluster } = monitor;
    if (!cluster) return;
    patch(
      view,
      h('h1.hidden', {}, 'Cluster'),
      health(cluster),
      h('div.hints', {}, hints(cluster)),
      h(
        monitor.isConnected ? 'div.stack' : 'div.stack.frozen',
        {},
        h(
          'section.card',
          {},
          h('h2', {}, 'Members', (monitor.isStale || !monitor.isConnected) && h('span.badge.warning', {}, 'stale')),
          h(
            monitor.isDemo ? 'div.members.compact' : 'div.members',
            {},
            diagram(cluster),
            members(cluster, version, reportTransfer),
          ),
          entryTable(cluster.members),
          legend(cluster),
          outcome('Leadership transfer'),
        ),
        h('div.columns', {}, charts(cluster.self.name)),
        h('div.columns', {}, timeline(), backup(cluster.status, outcome('Backup'), reportBackup)),
        memory(cluster),
        settings(cluster),
      ),
    );
  }

  // The banner reports a member that does not respond.
  const loadVersion = () => api.call('GET', 'version').then((json) => (version = json.version), console.warn);
  monitor.addEventListener('change', () => monitor.isConnected && loadVersion(), { signal });
  loadVersion();
  monitor.addEventListener('update', render, { signal });
  render();
  return view;
}

function verdict(cluster) {
  if (monitor.faults.length > 0) return explainFaults(monitor);
  if (monitor.isConnected) return describeVerdict(cluster.verdict);
  return { level: 'unknown', summary: `The health is unknown. This is the state at ${clock(monitor.seenAt)}.` };
}

function health(cluster) {
  const { level, summary, advice, problems } = verdict(cluster);
  const { status, leader, term } = cluster;
  return h(
    `section.card.health.${level}`,
    {},
    h(
      'div',
      { role: 'status' },
      h('p.summary', {}, h('span', {}, withCode(summary))),
      advice && h('p.muted', {}, withCode(advice)),
      problems,
    ),
    facts({
      Leader: leader?.name ?? 'none',
      Term: integer(term),
      Keys: integer(status.keys),
      Revision: integer(status.revision),
    }),
  );
}

function members(cluster, version, report) {
  const { leader, self } = cluster;
  const shown = logWindow(cluster.members);
  // The demo needs the room for its table of entries.
  const isDetailed = !monitor.isDemo;
  // The leader refuses a transfer to a last-resort member while another voter can lead.
  const voters = cluster.members.filter((member) => member.votes && member.isUp);
  const preferred = voters.filter((member) => !member.position?.is_last_resort);
  const candidates = preferred.length > 0 ? preferred : voters;
  const row = (member) => {
    const { position } = member;
    const lag =
      position && leader?.position && member !== leader ? Math.max(0, leader.position.stored - position.stored) : null;
    const details = [
      `ID ${member.id}`,
      member.clientUrl && new URL(member.clientUrl).host,
      !position && member.lastSeen && `last seen ${clock(member.lastSeen.time)}`,
      !member.votes && !member.isUp && 'learner',
      position?.is_last_resort && 'last resort',
      position && `term ${position.term}`,
      lag !== null && `lag ${integer(lag)}`,
      isDetailed && position?.round_trip_seconds != null && `round trip ${duration(position.round_trip_seconds)}`,
      member === self && 'serves this page',
      isDetailed && member === self && version && `version ${version}`,
      isDetailed && member === self && startTime() && `started ${dateTime(startTime())}`,
    ];
    const canLead = session.isAdmin && monitor.isConnected && leader && member !== leader && candidates.includes(member);
    return h(
      'li',
      {},
      h(
        'div.row',
        {},
        h('strong', {}, member.name),
        h(`span.badge.${roleOf(member)}`, {}, roleOf(member)),
        position?.is_cut_off && h('span.badge.unreachable', {}, 'cut off'),
        h(
          'span.muted.grow',
          {},
          details.filter(Boolean).map((text) => h('span', {}, text)),
        ),
        canLead &&
          h(
            'button.small',
            { 'aria-label': `Make leader: ${member.name}`, onclick: () => transfer(member, report) },
            'Make leader',
          ),
      ),
      logStrip(member, shown, describeVote(member)),
    );
  };
  return h('ul', {}, cluster.members.map(row));
}

function legend({ members }) {
  const { step } = logWindow(members);
  return h(
    'small.legend.muted',
    {},
    `Each cell is ${count(step, 'log entry', 'log entries')}, colored by its term, or gray if that is unknown. `,
    'An outlined entry is stored on this member. A filled one is committed: no leader can replace it.',
  );
}

async function transfer({ id, name }, report) {
  const effect = 'Requests wait during the election, which usually takes a few milliseconds.';
  if (!(await confirm(`Make ${name} the leader?`, effect, 'Transfer leadership', 'primary'))) return;
  try {
    await api.send('POST', `v1/members/${id}/lead`);
    report(null);
  } catch (error) {
    report(api.writeFailure(error, 'The leader may have changed. It is safe to try again.'));
  }
}

function timeline() {
  const event = ({ time, level, text }) => h(`li.${level}`, {}, h('time', {}, clock(time)), h('span', {}, withCode(text)));
  return h(
    'section.card.wide',
    {},
    h('h2', {}, 'Timeline', h('span.muted', {}, 'since this page was opened')),
    h('ol.timeline', { tabindex: 0, 'aria-label': 'Events' }, monitor.timeline.map(event)),
  );
}

function backup({ backup, cluster_id }, outcome, report) {
  const last = backup?.last;
  const age = last && Math.max(10, (Date.now() - Date.parse(last.time)) / 1000);
  return h(
    'section.card.backup',
    {},
    h('h2', {}, 'Last backup'),
    h(
      'div',
      {},
      !backup && h('p.muted', {}, 'Scheduled backups are off. Turn them on with ', h('code.flag', {}, '--backup-to'), '.'),
      backup && !last && h('p.muted', {}, 'There is no backup yet.'),
      last &&
        h(
          'p',
          {},
          h('strong', {}, age > 10 ? `${duration(age)} ago` : 'just now'),
          ' ',
          h('span.muted', {}, `${size(last.size_bytes)}, revision ${integer(last.revision)}`),
        ),
      last && h('p.muted', {}, h('code', {}, last.url)),
      backup?.archive && h('p.muted', {}, `Changes are backed up to revision ${integer(backup.archive.revision)}.`),
      backup && coverage(backup),
      backup?.log_lacks_space && notice('error', 'The data disk of this member is almost full, and backups share it.'),
      backup?.error && notice('error', `The last attempt failed: ${backup.error.message}`),
    ),
    h('div.actions', {}, session.isAdmin && downloadControls(cluster_id, report)),
    outcome,
  );
}

// Returns what the backups can restore, and what they have lost.
function coverage({ spans, gaps, damaged, damaged_files, other_histories, verify_error }) {
  const bound = (word, point) => (point ? ` ${word} ${dateTime(point.time)}` : '');
  const describeGap = ({ after, until, reason }) =>
    notice(until ? 'warning' : 'error', `The backups have a gap${bound('from', after)}${bound('until', until)}: ${reason}.`);
  const describeHistory = ({ id, is_live }) =>
    is_live
      ? notice('error', `A clone of this cluster backs up to the same location (timeline ${id}).`)
      : h('p.muted', {}, `The backups also include timeline ${id}, from another cluster, a rollback or a clone.`);
  return [
    ...spans.map(({ from, to }) => h('p.muted', {}, `Restorable${bound('from', from)}${bound('to', to)}.`)),
    ...gaps.map(describeGap),
    damaged_files > 0 && notice('warning', `Damaged files: ${integer(damaged_files)}, such as ${damaged.at(-1).name}.`),
    verify_error && notice('warning', `The leader could not verify a file: ${verify_error.message}`),
    ...other_histories.map(describeHistory),
  ];
}
