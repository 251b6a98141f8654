// Puts a step into words: its messages, the changes of the members, the clients and the faults.

/* global tone -- diagram.js */
/* global h -- dom.js */
/* global range -- recording.js */
/* global requestInWords, titleInWords -- wording.js */
/* exported describeTitle, describeMessages, describeChanges, describeSurroundings */
'use strict';

const NEW_ROLES = {
  down: 'goes down',
  joining: 'asks to join',
  follower: 'becomes a follower',
  learner: 'becomes a learner',
  'pre-vote': 'starts a pre-vote',
  candidate: 'becomes a candidate',
  leader: 'becomes the leader',
};
const RULES = { 'holds back pre-votes': 'delays pre-votes', 'loses all Heartbeat': 'loses all heartbeats' };
/** A shorter pause between two steps is not mentioned. */
const PAUSE_MILLIS_MIN = 50;

function describeTitle({ kind, title, elapsedMillis }) {
  const text = kind === 'messages' ? title : titleInWords(title);
  const pause = elapsedMillis >= PAUSE_MILLIS_MIN && h('small', {}, `${(elapsedMillis / 1000).toFixed(1)} s later`);
  return h('p.lab-title', {}, text, pause);
}

/** Lists the messages. Those with the same content share a line. */
function describeMessages({ messages }) {
  const groups = Map.groupBy(messages, ({ from, to, kind, fields, lost }) => {
    const requester = kind.endsWith('Reply') ? to : from;
    return `${requester} ${kind} ${fields} ${lost}`;
  });
  const items = Array.from(groups.values(), (group) => {
    const [message] = group;
    const senders = listIds(group.map(({ from }) => from));
    const receivers = listIds(group.map(({ to }) => to));
    const heading = `${senders} → ${receivers} ${message.kind}${message.lost ? ' (lost)' : ''}`;
    return h('li', { 'data-tone': tone(message) }, h('b', {}, heading), ' ', h('span', {}, message.fields));
  });
  return h('ul.lab-messages', {}, items);
}

function listIds(ids) {
  return [...new Set(ids)].sort().join(', ');
}

/** Lists what the step changes in the members. Members with the same changes share a line. */
function describeChanges({ before, after }) {
  const groups = Map.groupBy(after.members.values(), (member) => changes(before.members.get(member.id), member));
  groups.delete('');
  const items = Array.from(groups, ([text, members]) => {
    const subject = members.length > 1 ? 'Each of members' : 'Member';
    return h('li', {}, `${subject} ${listIds(members.map(({ id }) => id))} ${text}.`);
  });
  return h('ul.lab-changes', {}, items);
}

function changes(old, member) {
  if (!old) return 'is not running yet';
  if (member.starts > old.starts) return old.starts > 0 ? 'restarts from its disk' : 'starts with an empty disk';
  const phrases = [];
  if (member.role !== old.role) phrases.push(NEW_ROLES[member.role]);
  if (member.term !== old.term) phrases.push(`enters term ${member.term}`);
  if (member.vote !== 0 && (member.vote !== old.vote || member.term !== old.term)) {
    phrases.push(member.vote === member.id ? 'votes for itself' : `votes for member ${member.vote}`);
  }
  const discarded = entriesOnlyIn(old.log, member.log);
  if (discarded) phrases.push(`discards ${discarded}`);
  const appended = entriesOnlyIn(member.log, old.log);
  if (appended) phrases.push(`appends ${appended}`);
  if (member.commit > old.commit) phrases.push(`commits up to index ${member.commit}`);
  return new Intl.ListFormat('en').format(phrases);
}

function entriesOnlyIn(log, other) {
  const indexes = range(1, log.length).filter((index) => log[index - 1] !== other[index - 1]);
  const names = indexes.map((index) => `${index}@${log[index - 1]}`);
  return names.length > 1 ? `${names[0]} through ${names.at(-1)}` : names[0];
}

/** Lists the faults of the network, and the requests so far. */
function describeSurroundings({ network, clients }) {
  const rules = network.rules.map((rule) => RULES[rule] ?? rule);
  const cutLinks = new Set(network.cut.map((link) => link.toSorted().join('–')));
  const faults = cutLinks.size > 0 ? [`blocks ${[...cutLinks].join(', ')}`, ...rules] : rules;
  const requests = Array.from(clients.values(), ({ request, response }) => {
    // The details of an error follow its colon.
    const outcome = response === null ? 'and waits…' : `→ ${response.split(':')[0]}`;
    return h('li', {}, h('b', {}, 'Client '), `${requestInWords(request)} ${outcome}`);
  });
  const faultItem = faults.length > 0 && h('li.lab-fault', {}, h('b', {}, 'Network '), faults.join('; '));
  return h('ul.lab-surroundings', {}, faultItem, requests);
}
