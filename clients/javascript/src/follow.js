// Keeps a copy of a prefix up to date from a watch.
'use strict';

const { ROUND_PAUSE_MS } = require('./call.js');
const { sleep } = require('./cluster.js');
const { RaftkvError, Unavailable, closed, hasCode } = require('./errors.js');
const { decodeKey, decodeValue } = require('./operations.js');
const { onAbort } = require('./signals.js');
const { escape } = require('./text.js');

/** @import { Cluster } from './cluster.js' */
/** @import { Attempt } from './http.js' */
/** @import { CallOptions } from './index.js' */

// After this time without data, the member has to answer a probe.
const PATIENCE_MS = 2500;
// An idle watch gets an event every 10 s, so a longer silence means that the connection is dead.
const SILENCE_MS_MAX = 25_000;
// After these errors, a new stream continues or starts over.
const RESUMABLE_CODES = ['compacted', 'another_cluster', 'unavailable', 'too_many_requests'];

/** @param {Cluster} cluster @param {string} prefix @param {CallOptions} options */
function follow(cluster, prefix, { timeoutMs, signal }) {
  const end = new AbortController();
  const generator = (async function* () {
    signal?.throwIfAborted();
    const unregister = onAbort(signal, () => end.abort(signal?.reason));
    try {
      yield* copies(cluster, prefix, { timeoutMs, signal: end.signal });
    } finally {
      unregister();
    }
  })();
  // A generator queues these calls behind a pending `next`, which may wait for a change forever.
  for (const name of /** @type {const} */ (['return', 'throw'])) {
    const finish = generator[name].bind(generator);
    generator[name] = (/** @type {any} */ value) => {
      end.abort(closed());
      return finish(value);
    };
  }
  return generator;
}

/** @param {Cluster} cluster @param {string} prefix @param {CallOptions} options */
async function* copies(cluster, prefix, options) {
  /** @type {Map<string, string>} */
  const keys = new Map();
  const path = `/v1/watch?initial=true&prefix=${escape(prefix)}`;
  let position = '';
  let hasChanged = false;
  while (!cluster.isClosing) {
    try {
      const request = { method: 'GET', path: path + position, isUnlimited: true, isStream: true };
      for await (const { event, id, data } of events(cluster, await cluster.call(request, options), options.signal)) {
        if (id) position = `&last_event_id=${escape(id)}`;
        if (event === 'reset') keys.clear();
        else if (event === 'put') keys.set(decodeKey(data), decodeValue(data));
        else if (event === 'delete') keys.delete(decodeKey(data));
        else if (event === 'error' && !RESUMABLE_CODES.includes(data.code)) throw new RaftkvError(data.detail, data.code);

        if (['reset', 'put', 'delete'].includes(event)) {
          hasChanged = true;
        } else if (event === 'progress' && hasChanged) {
          hasChanged = false;
          yield new Map(keys);
        }
      }
      await cluster.run(options.signal, (signal) => sleep(ROUND_PAUSE_MS, signal));
    } catch (error) {
      if (hasCode(error, 'closed')) return;
      if (!(error instanceof Unavailable) || options.timeoutMs !== undefined) throw error;
    }
  }
}

/**
 * Yields each server-sent event, until the stream ends or its member hangs.
 * @param {Cluster} cluster @param {Attempt} stream @param {AbortSignal} [signal]
 */
async function* events(cluster, stream, signal) {
  const chunks = /** @type {AsyncIterable<string>} */ (stream.response)[Symbol.asyncIterator]();
  const isWanted = () => !signal?.aborted && !cluster.isClosing;
  /** @type {Record<string, string>} */
  let fields = {};
  let partial = '';
  signal?.addEventListener('abort', stream.abort);
  try {
    while (isWanted()) {
      const chunk = await read(cluster, stream, chunks);
      if (chunk === undefined) return;
      const lines = chunk.split('\n');
      lines[0] = partial + lines[0];
      partial = lines.pop() ?? '';
      for (const line of lines) {
        if (line) {
          const name = line.split(':', 1)[0];
          fields[name] = line.slice(name.length + 2);
        } else if (fields.data && isWanted()) {
          yield { event: fields.event, id: fields.id, data: JSON.parse(fields.data) };
          fields = {};
        }
      }
    }
  } finally {
    signal?.removeEventListener('abort', stream.abort);
    stream.abort();
  }
}

/**
 * Returns the next part of a stream, or undefined if the stream has ended or broken.
 * @param {Cluster} cluster @param {Attempt} stream @param {AsyncIterator<string, undefined>} chunks
 */
async function read({ members }, stream, chunks) {
  const wait = { member: stream.member, due: performance.now(), patienceMs: PATIENCE_MS, move: stream.abort };
  members.add(wait);
  const silence = setTimeout(stream.abort, SILENCE_MS_MAX);
  try {
    return (await chunks.next()).value;
  } catch {
    return undefined;
  } finally {
    clearTimeout(silence);
    members.remove(wait);
  }
}

module.exports = { follow };
