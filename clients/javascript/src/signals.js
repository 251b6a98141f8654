'use strict';

/** @type {WeakMap<AbortSignal, Set<() => void>>} */
const callbacksOf = new WeakMap();

/**
 * Calls `callback` when the signal aborts, and returns the function that unregisters it. All
 * callbacks of a signal share one listener, because Node.js warns about more than ten.
 * @param {AbortSignal | undefined} signal @param {() => void} callback @returns {() => void}
 */
function onAbort(signal, callback) {
  if (!signal) return () => {};
  const callbacks = callbacksOf.get(signal) ?? new Set();
  callbacksOf.set(signal, callbacks);
  if (callbacks.size === 0) signal.addEventListener('abort', notify);
  callbacks.add(callback);
  return () => {
    callbacks.delete(callback);
    if (callbacks.size === 0) signal.removeEventListener('abort', notify);
  };
}

/** @this {AbortSignal} */
function notify() {
  for (const callback of callbacksOf.get(this) ?? []) callback();
}

module.exports = { onAbort };
