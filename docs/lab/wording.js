// Translates the commands of a script, so that a reader of the player need not know its language.

/* exported titleInWords, requestInWords */
'use strict';

/** A step may have several commands. The first pattern that matches one of them names the step. */
const TITLES = [
  [/kill (\d), start (\d)/, 'Member $1 crashes, member $2 returns'],
  [/kill (\d)/, 'Member $1 crashes'],
  [/power-cut (\d)/, 'Member $1 loses power'],
  [/restart (\d)/, 'Member $1 restarts'],
  [/start (\d)/, 'Member $1 starts'],
  [/campaign (\d)/, 'Member $1 campaigns'],
  [/wait-for-leader/, 'An election'],
  [/put|propose/, 'A client writes'],
  [/get/, 'A client reads'],
  [/add (\d)/, 'Member $1 is added'],
  [/partition/, 'The network splits'],
  [/lose (?!nothing)/, 'The network loses messages'],
  [/reconnect|lose nothing|hold-elections off/, 'The network recovers'],
  [/hold-elections on/, 'The network delays messages'],
  [/run|wait/, 'Time passes'],
  [/rewind/, 'Back in time'],
  [/start/, 'Start'],
];

const REQUESTS = [
  [/put\S* (\w+) (\w+) .*at (\d)/, 'writes $1 = $2 at member $3'],
  [/get (\w+) stale at (\d)/, 'reads $1 (stale) at member $2'],
  [/get (\w+) at (\d)/, 'reads $1 at member $2'],
  [/add (\d)/, 'adds member $1'],
];

function titleInWords(commands) {
  return inWords(commands, TITLES);
}

function requestInWords(command) {
  return inWords(command, REQUESTS);
}

function inWords(text, phrases) {
  for (const [pattern, phrase] of phrases) {
    const match = text.match(pattern);
    if (match) return match[0].replace(pattern, phrase);
  }
  throw new Error(`"${text}" has no wording; add it to docs/lab/wording.js`);
}
