// Reads a recording. tests/simulation/script_runner/recording/format.rs writes it.

/* exported loadSteps, countdown, extent, range */
'use strict';

/** The lines of each recording, by name. Each script in recordings/ adds its own. */
const recordings = new Map();

const EMPTY = {
  members: new Map(),
  timers: new Map(),
  clients: new Map(),
  entries: new Map(),
  network: { cut: [], rules: [] },
};

/** Returns the steps of an experiment, each with its messages and the state `before` and `after` it. */
function loadSteps(name) {
  if (!recordings.has(name)) throw new Error(`the recording ${name} is missing`);
  const steps = [];
  for (const line of recordings.get(name)) {
    if (line.step) steps.push(beginStep(line.step, steps.at(-1)));
    else addLine(steps.at(-1), line);
  }
  return steps;
}

function beginStep(heading, previous) {
  if (heading.kind === 'start' || heading.kind === 'rewind') {
    const state = structuredClone(EMPTY);
    return { ...heading, elapsedMillis: 0, messages: [], readings: [], before: state, after: state };
  }
  const elapsedMillis = heading.millis - previous.millis;
  const before = previous.after;
  return { ...heading, elapsedMillis, messages: [], readings: [], before, after: structuredClone(before) };
}

function addLine(step, line) {
  const { messages, after } = step;
  if (line.message) messages.push(line.message);
  else if (line.member) after.members.set(line.member.id, line.member);
  else if (line.timer) addReadings(step, line.timer);
  else if (line.client) after.clients.set(line.client.id, line.client);
  else if (line.entry) after.entries.set(`${line.entry.index}@${line.entry.term}`, line.entry.holds);
  else if (line.network) after.network = line.network;
  else throw new Error(`unknown line in a recording: ${JSON.stringify(line)}`);
}

function addReadings(step, { member, readings }) {
  for (const [millis, elapsed, timeout] of readings) {
    const reading = { member, millis, elapsed, timeout };
    step.readings.push(reading);
    step.after.timers.set(member, reading);
  }
}

/** Returns a state for each moment between the previous step and this one at which a timer changes. */
function countdown({ readings, millis, before }) {
  const earlier = readings.filter((reading) => reading.millis <= millis).sort((a, b) => a.millis - b.millis);
  const timers = new Map(before.timers);
  const states = new Map();
  for (const reading of earlier) {
    timers.set(reading.member, reading);
    states.set(reading.millis, { ...before, timers: new Map(timers) });
  }
  return [...states.values()];
}

/** Returns the members and the log indexes that the steps need, so that the layout stays still. */
function extent(steps) {
  const members = steps.flatMap((step) => [...step.after.members.values()]);
  const memberCount = Math.max(...members.map((member) => member.id));
  const last = Math.max(...members.map((member) => member.log.length));
  // Begin at the last entry that is committed everywhere, because the entries before it never change.
  const first = Math.min(...Array.from(steps[0].after.members.values(), (member) => member.commit));
  return { memberCount, indexes: range(first, last) };
}

/** Returns the integers from `first` through `last`. */
function range(first, last) {
  return Array.from({ length: last - first + 1 }, (_, offset) => first + offset);
}
