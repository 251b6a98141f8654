// Polls the member for the state of the cluster, and derives the timeline from its changes.

import * as api from './api.js';

const POLL_MS = 500;
const TIMEOUT_MS = 4000;
const TIMELINE_MAX = 100;

/** Dispatches `update` after each poll, and `change` when `isStale` or `isConnected` has changed. */
export const monitor = Object.assign(new EventTarget(), {
  /** The last cluster that was seen, or null. See `describe`. */
  cluster: null,
  seenAt: null,
  isConnected: true,
  /** Whether the member lacks a quorum, so that its data may be out of date. */
  isStale: false,
  /** The events since the page was opened, the newest first. */
  timeline: [],
});

/** Polls once, and then keeps polling in the background. */
export async function poll() {
  const { isStale: wasStale, isConnected: wasConnected } = monitor;
  try {
    const options = { timeoutMs: TIMEOUT_MS };
    const { positions } = await api.call('GET', 'v1/positions', options);
    const cluster = describe(await api.call('GET', 'status', options), positions);
    if (!wasConnected) record('ok', `Reconnected to ${cluster.self.name}.`);
    recordChanges(monitor.cluster, cluster);
    Object.assign(monitor, { cluster, seenAt: Date.now(), isConnected: true, isStale: !cluster.leader });
  } catch (error) {
    if (!(error instanceof api.ApiError)) throw error;
    if (wasConnected) record('error', `Lost the connection to ${monitor.cluster?.self.name ?? 'this member'}.`);
    monitor.isConnected = false;
  } finally {
    setTimeout(poll, POLL_MS);
  }
  monitor.dispatchEvent(new Event('update'));
  if (wasStale !== monitor.isStale || wasConnected !== monitor.isConnected) monitor.dispatchEvent(new Event('change'));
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

/** Combines the member's status with the positions that all members report. */
function describe(status, positions) {
  const own = positions[status.id];
  const followers = positions[own.leader]?.followers ?? [];
  const members = status.members.map(({ id, name, votes, client_urls, connection }) => ({
    id,
    name: name || `member ${id}`,
    votes,
    clientUrl: client_urls?.[0],
    position: positions[id],
    // The leader may reach a member that this one does not. An older version reports no position.
    isUp: id in positions || followers.includes(id) || (id === own.leader && Boolean(connection?.stream_in)),
  }));
  const voters = members.filter((member) => member.votes);
  const spare = voters.filter((member) => member.isUp).length - (Math.floor(voters.length / 2) + 1);
  return {
    status,
    members,
    voters,
    self: members.find((member) => member.id === status.id) ?? { name: `member ${status.id}` },
    term: own.term,
    /** The leader, if it is up and has a quorum. */
    leader: spare >= 0 ? members.find((member) => member.id === own.leader && member.isUp) : undefined,
    /** How many more voters may fail. Negative without a quorum. */
    spare,
  };
}

function record(level, text) {
  monitor.timeline = [{ time: Date.now(), level, text }, ...monitor.timeline].slice(0, TIMELINE_MAX);
}

/** The term of the last leader that was seen. A poll may see the next term before its leader. */
let leaderTerm = null;

function recordChanges(before, now) {
  const isNewLeader = now.leader && now.term !== leaderTerm;
  if (isNewLeader) leaderTerm = now.term;
  if (!before) {
    return now.leader && record('ok', `${now.leader.name} leads in term ${now.term}.`);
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
    if (old && isUp !== old.isUp) record(isUp ? 'ok' : 'error', `${name} is ${isUp ? 'reachable' : 'unreachable'}.`);
    if (position?.role === 'candidate' && old?.position?.role !== 'candidate') {
      record('warning', `${name} is a candidate, and asks for votes.`);
    }
  }
  if (before.spare >= 0 && now.spare < 0) record('error', 'The quorum is lost.');
  if (isNewLeader) {
    record('leader', `${now.leader.name} won the election for term ${now.term}.`);
  } else if (now.leader && !before.leader) {
    record('leader', `${now.leader.name} leads in term ${now.term}.`);
  }
}
