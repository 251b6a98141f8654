// Polls the member for the state of the cluster, and derives the timeline from its changes.
//
// A member's *position* is its entry in `/v1/positions`: its role, its term and its log indexes.
// Views use `read` and `follow`, which adapt to a lost quorum or connection.

import * as api from './api.js';
import { fill, keepFocus, notice } from './dom.js';
import { dateTime } from './format.js';
import { describeFinding } from './health.js';
import { termAt } from './log.js';

const POLL_MS = 500;
const TIMEOUT_MS = 4000;
const TIMELINE_MAX = 100;
const FOLLOW_MS_MIN = 1000;
const FOLLOW_MS_MAX = 20_000;

/** Dispatches `update` after each poll, and `change` when `isStale` or `isConnected` has changed. */
export const monitor = Object.assign(new EventTarget(), {
  /** The last cluster that was seen, or null. See `describe`. */
  cluster: null,
  seenAt: null,
  isConnected: true,
  /** Whether the member responds, but rejects the login. `cluster` is then out of date. */
  isDenied: false,
  /** Whether the member lacks a quorum, so that its data may be out of date. */
  isStale: false,
  /** Whether `raftkv demo` serves the page. */
  isDemo: false,
  /** The faults that the demo's user has caused, each with its `cause` and the command to `undo` it. */
  faults: [],
  /** The events since the page was opened, the newest first. */
  timeline: [],
});

/** Polls once, and then keeps polling in the background. */
export async function poll() {
  const { isStale: wasStale, isConnected: wasConnected } = monitor;
  try {
    await readCluster().catch((error) => {
      if (error.status !== 401 && error.status !== 403) throw error;
      return readWithoutLogin();
    });
  } catch (error) {
    if (!(error instanceof api.ApiError)) throw error;
    const server = monitor.isDemo ? 'the cluster' : monitor.cluster?.self.name;
    if (wasConnected) record('error', `Lost the connection to ${server ?? 'this member'}.`);
    monitor.isConnected = false;
  } finally {
    setTimeout(poll, POLL_MS);
  }
  monitor.dispatchEvent(new Event('update'));
  if (wasStale !== monitor.isStale || wasConnected !== monitor.isConnected) monitor.dispatchEvent(new Event('change'));
}

async function readCluster() {
  const options = { timeoutMs: TIMEOUT_MS, isImpatient: true };
  // Both requests may wait for a frozen member, so they run concurrently. A failure counts below.
  const verdictRequest = api.call('GET', 'v1/verdict', options);
  verdictRequest.catch(() => {});
  const report = await api.call('GET', 'v1/positions', options).catch((error) => {
    // If the demo itself is gone, its commands are no advice.
    monitor.faults = [];
    throw error;
  });
  monitor.isDemo = 'faults' in report;
  recordFaults(report.faults ?? []);
  const verdict = await verdictRequest;
  const cluster = describe(await api.call('GET', 'status', options), verdict, report.positions);
  recordConnection(cluster);
  recordChanges(monitor.cluster, cluster);
  recordFindings(monitor.cluster, cluster);
  Object.assign(monitor, { cluster, seenAt: Date.now(), isConnected: true, isDenied: false, isStale: !cluster.leader });
}

/** Learns what a member tells any client: that it is alive, and whether it is ready. */
async function readWithoutLogin() {
  const options = { timeoutMs: TIMEOUT_MS, login: {} };
  const isReady = await api.text('GET', 'readyz', options).then(
    () => true,
    // A proxy whose member is down responds with an error, too, but cannot serve `/version`.
    () => api.text('GET', 'version', options).then(() => false),
  );
  recordConnection(monitor.cluster);
  Object.assign(monitor, { isConnected: true, isDenied: true, isStale: !isReady });
}

function recordConnection(cluster) {
  if (!monitor.isConnected) record('ok', `Reconnected to ${cluster?.self.name ?? 'this member'}.`);
}

/** Reads keys. Without a quorum, it reads the member's own state instead, and sets `isStale`. */
export async function read(path, query) {
  if (!monitor.isStale) {
    try {
      return await api.call('GET', path, { query });
    } catch (error) {
      if (error.status !== 503) throw error;
    }
  }
  return { ...(await api.call('GET', path, { query: { ...query, consistency: 'stale' } })), isStale: true };
}

/**
 * Keeps a view up to date: calls `load` now, and then repeatedly until `signal` aborts. An expensive
 * load runs less often. Errors appear in `parent`, and a denial ends the repetition, with the text
 * from `explainDenial` if there is one. Returns a function that loads again at once.
 */
export function follow(parent, load, signal, explainDenial) {
  let wake = () => {};
  let isDue = true;
  const reload = () => {
    isDue = true;
    wake();
  };
  async function run() {
    while (!signal.aborted) {
      const started = performance.now();
      const isWanted = isDue || (monitor.isConnected && !document.hidden);
      isDue = false;
      try {
        if (isWanted) await keepFocus(parent, load);
      } catch (error) {
        if (!(error instanceof api.ApiError)) throw error;
        if (error.status === 403) return fill(parent, notice('error', explainDenial?.() ?? error.message));
        // The banner reports a lost connection, and marks the view as stale.
        if (error.status !== 0 || !parent.hasChildNodes()) fill(parent, notice('error', error.message));
      }
      const delay = Math.min(FOLLOW_MS_MAX, Math.max(FOLLOW_MS_MIN, 10 * (performance.now() - started)));
      if (isDue) continue;
      await new Promise((resolve) => {
        wake = resolve;
        setTimeout(resolve, delay);
      });
    }
  }
  monitor.addEventListener('change', () => monitor.isConnected && reload(), { signal });
  run();
  return reload;
}

/** The last position of each member and its time, by ID. */
const lastSeen = new Map();

/** Combines the member's status and verdict with the positions that all members report. */
function describe(status, verdict, positions) {
  // Behind a proxy, the positions may come from another member, which has not reached this one.
  positions[status.id] ??= status.position;
  const own = positions[status.id];
  for (const [id, position] of Object.entries(positions)) lastSeen.set(id, { position, time: Date.now() });

  function isUp(id) {
    if (id === status.id) return true;
    // `raftkv demo` asks each running member itself, and knows its partitions.
    if (monitor.isDemo) return id in positions && !positions[id].is_cut_off && !own.separated_from?.includes(id);
    return verdict.members.some((member) => member.id === id && member.health !== 'unreachable');
  }

  const members = status.members.map(({ id, name, votes, client_urls, secrets }) => ({
    id,
    name: name || `member ${id}`,
    votes,
    clientUrl: client_urls?.[0],
    hasSecret: secrets?.length > 0,
    position: positions[id],
    lastSeen: lastSeen.get(String(id)),
    isUp: isUp(id),
  }));
  const hasQuorum = !verdict.problems.some(({ name }) => name === 'NoQuorum');
  return {
    status,
    verdict,
    members,
    self: members.find((member) => member.id === status.id) ?? { name: `member ${status.id}` },
    term: own.term,
    /** The leader, if it is up and has a quorum. */
    leader: hasQuorum ? members.find((member) => member.id === own.leader && member.isUp) : undefined,
    hasQuorum,
    /** Whether this member lacks a quorum and reaches no other member. */
    isIsolated: !hasQuorum && members.every((member) => member.id === status.id || !member.isUp),
  };
}

function record(level, text) {
  monitor.timeline = [{ time: Date.now(), level, text }, ...monitor.timeline].slice(0, TIMELINE_MAX);
}

/** The faults in the demo's last report. Unlike `monitor.faults`, they outlast a failed poll. */
let recordedFaults = [];

function recordFaults(faults) {
  for (const { cause } of faults) {
    if (!recordedFaults.some((known) => known.cause === cause)) record('warning', cause);
  }
  recordedFaults = faults;
  monitor.faults = faults;
}

/** Records each finding and each repair once, also those from before the page was opened. */
function recordFindings(before, now) {
  const known = JSON.stringify(before?.status.findings ?? []);
  for (const finding of now.status.findings ?? []) {
    if (known.includes(JSON.stringify(finding))) continue;
    const text = describeFinding(finding, now.members);
    if (finding.is_open) record('error', text);
    else record('warning', `${text} This was detected at ${dateTime(finding.unix_millis)}, and is repaired.`);
  }
}

/** Returns whether the last entry of a log has changed its term between two positions. */
function wasReplaced(before, now) {
  if (!before || !now) return false;
  return termAt(now, before.stored) > termAt(before, before.stored);
}

/** The term of the last leader that was seen. A poll may see the next term before its leader. */
let leaderTerm = null;

function recordChanges(before, now) {
  const isNewLeader = now.leader && now.term !== leaderTerm;
  if (isNewLeader) leaderTerm = now.term;
  if (!before) {
    if (now.leader) record('ok', `${now.leader.name} leads in term ${now.term}.`);
    return;
  }
  if (before.status.cluster_id && before.status.cluster_id !== now.status.cluster_id) {
    return record('warning', 'This member now belongs to a new or restored cluster.');
  }
  for (const { id, name } of before.members) {
    if (!now.members.some((member) => member.id === id)) record('warning', `${name} was removed.`);
  }
  for (const { id, name, votes, isUp, position } of now.members) {
    const old = before.members.find((member) => member.id === id);
    if (!old) record('ok', `${name} was added as a ${votes ? 'voter' : 'learner'}.`);
    else if (votes && !old.votes) record('ok', `${name} was promoted to a voter.`);
    if (old && !old.isUp && isUp) record('ok', `${name} is reachable.`);
    // In the demo, the timeline already has the cause.
    if (old?.isUp && !isUp && monitor.faults.length === 0) record('error', `${name} is unreachable.`);
    if (position?.role === 'candidate' && old?.position?.role !== 'candidate') {
      record('warning', `${name} is a candidate, and asks for votes.`);
    }
    if (wasReplaced(old?.lastSeen?.position, position)) {
      record('warning', `${name} replaced its uncommitted entries with the leader's.`);
    }
  }
  if (before.hasQuorum && !now.hasQuorum) record('error', 'The quorum is lost.');
  if (isNewLeader) {
    record('leader', `${now.leader.name} won the election for term ${now.term}.`);
  } else if (now.leader && !before.leader) {
    record('leader', `${now.leader.name} leads in term ${now.term}.`);
  }
}
