// The cards that offer the next step in a new cluster: write a key, or add a member.

import { h, withCode } from './dom.js';
import { monitor } from './monitor.js';
import { link } from './paths.js';
import { may, prefixRange, session } from './session.js';

const LOOPBACK = /^(localhost|127\.[\d.]+|\[::1\])$/;
// A member can join and leave unseen while the card is not drawn for this long.
const UNSEEN_MS = 3000;
const usesTls = location.protocol === 'https:';

/** Returns the cards that apply. Two members tolerate no failure either, so they are offered a third. */
export function hints({ status, leader, members }) {
  if (!leader || !status.cluster_id || !monitor.isConnected) return [];
  // The demo has its own prompt, and manages its members itself.
  if (monitor.isDemo) return [];
  const canGrow = session.isAdmin && members.every(({ isUp, votes, clientUrl }) => isUp && votes && clientUrl);
  return [
    status.keys === 0 && may('write', prefixRange('')) && writeKey(),
    members.length < 3 && canGrow && addMember(status, leader.id),
  ];
}

const card = (title, ...content) => h('section.card', { 'aria-label': title }, h('h2', {}, title), content);

/** Quotes a word for the shell if it needs that, as an IPv6 address does. */
const quote = (word) => (/^[\w.:/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Each word is an element, so that a line does not break at a hyphen. */
const command = (...words) =>
  h('pre', {}, words.map((word, index) => [index > 0 && ' ', h('span', {}, quote(String(word)))]));

function writeKey() {
  // curl would need credentials or a CA file, which the page does not know.
  const isSecured = usesTls || session.user !== null;
  const url = new URL('greeting', location.href);
  return card(
    'Write a key',
    h('p', {}, `The store has no keys. Create one here${isSecured ? '.' : ', or in a terminal:'}`),
    !isSecured && command('curl', url, '-XPUT', '-d', 'hello'),
    h('a.button.primary', { href: link('new', {}) }, 'New key'),
  );
}

function addMember(status, leaderId) {
  const leader = status.members.find(({ id }) => id === leaderId);
  const remoteUrl = leader.urls.find((url) => !LOOPBACK.test(new URL(url).hostname));
  const hasSecret = leader.secrets?.length > 0;
  const flags = remoteUrl ? ['--join', remoteUrl] : localFlags(status, leader);
  if (hasSecret) flags.push('--secret-file', 'secret');
  const ordinal = status.members.length === 1 ? 'second' : 'third';
  const machine = remoteUrl ? 'another' : 'the same';
  const notes = [
    'The cluster then needs at least two running members.',
    hasSecret && 'The file `secret` must hold the cluster secret.',
    !hasSecret && usesTls && 'Add the `--tls-*` and `--peer-tls-*` flags for its certificates.',
    !hasSecret && (usesTls ? remoteUrl : session.user !== null) && 'Run `raftkv member add` with its peer URL first.',
    'In a source checkout, type `cargo run --` instead of `raftkv`.',
  ];
  return card(
    'Add a member',
    h('p', {}, `Three members tolerate one failure. Start the ${ordinal} on ${machine} machine:`),
    command('raftkv', ...flags),
    h('small.muted', {}, withCode(notes.filter(Boolean).join(' '))),
  );
}

let offer = {};

/**
 * Returns a random name, which keeps a new member out of the directory of a removed member or an
 * earlier cluster. It stays the same while the members do, so that the user can select the command.
 */
function directorySuffix(members) {
  const ids = members.map(({ id }) => id).join();
  const isUnused = offer.ids === ids && Date.now() - offer.drawnAt < UNSEEN_MS;
  offer = { ids, drawnAt: Date.now(), suffix: isUnused ? offer.suffix : Math.random().toString(36).slice(2, 7) };
  return offer.suffix;
}

/** Returns the flags of a member on the leader's machine, which needs its own ports and directory. */
function localFlags({ members }, leader) {
  const portOf = (url) => Number(new URL(url).port);
  const used = new Set(members.flatMap(({ urls, client_urls }) => [...urls, ...client_urls]).map(portOf));
  // The page may come from a port that no member advertises, such as that of `--listen-plain`.
  used.add(portOf(location.href));
  function takePortAfter(url) {
    let port = Math.max(portOf(url), 1024);
    while (used.has(port)) port++;
    used.add(port);
    return port;
  }
  const [joinUrl] = leader.urls;
  const peerUrl = new URL(joinUrl);
  peerUrl.port = takePortAfter(joinUrl);
  const port = takePortAfter(leader.client_urls[0]);
  const directory = `raftkv-${port}-${directorySuffix(members)}`;
  return ['--join', joinUrl, '--advertise-peer', peerUrl.origin, '--port', port, '--data-dir', directory];
}
