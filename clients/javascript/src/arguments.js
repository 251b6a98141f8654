// Checks arguments, because an option that is silently ignored can cost data.
'use strict';

const CALL_OPTIONS = ['timeoutMs', 'signal'];
// The longest delay of a timer. A longer one would fire at once.
const DELAY_MS_MAX = 2 ** 31 - 1;

/**
 * Returns the options, unless one of them is unknown.
 * @template {object} T
 * @param {T} options @param {string[]} names
 */
function checkNames(options, names) {
  if (Object.prototype.toString.call(options) !== '[object Object]') {
    throw new TypeError(`expected an object with some of ${names.join(', ')}`);
  }
  for (const name of Object.keys(options)) {
    if (!names.includes(name)) throw new TypeError(`unknown option "${name}"; use ${names.join(', ')}`);
  }
  return options;
}

/**
 * Returns a duration in whole milliseconds. It rounds up, because 0 has a meaning of its own.
 * @param {string} name @param {unknown} ms
 */
function checkDuration(name, ms) {
  if (typeof ms !== 'number') throw new TypeError(`${name} must be a number of milliseconds`);
  if (!(ms > 0 && ms < Infinity)) throw new RangeError(`${name} must be positive and finite, not ${ms}`);
  return Math.ceil(ms);
}

/** @param {string} name @param {unknown} number */
function checkInteger(name, number) {
  if (!Number.isSafeInteger(number)) throw new TypeError(`${name} must be an integer below 2^53, not ${number}`);
  return number;
}

module.exports = { CALL_OPTIONS, DELAY_MS_MAX, checkDuration, checkInteger, checkNames };
