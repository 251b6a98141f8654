// @ts-check
// Downloads a backup. The download continues when the user leaves the view.

import * as api from './api.js';
import { button, download, h, notice, singleClick } from './dom.js';
import { size } from './format.js';

// A backup can take any time, so only a silent member counts as a failure.
const SILENCE_MS_MAX = 60_000;

/** @typedef {{ receivedBytes: number, cancellation: AbortController }} Transfer */
/** @typedef {(message: Element | null) => void} Report Shows the outcome, and redraws the controls. */

/** @type {Transfer | null} */
let running = null;

/**
 * Returns the button that starts a download, or the progress of the running one.
 * @param {string} clusterId
 * @param {Report} report
 * @returns {Element[]}
 */
export function downloadControls(clusterId, report) {
  if (!running) return [button('Download a backup', singleClick(() => running || run(clusterId, report)))];
  const { receivedBytes, cancellation } = running;
  return [
    h('span', {}, `Downloading… ${size(receivedBytes)}`),
    button('Cancel', singleClick(() => cancellation.abort()), 'small'),
  ];
}

/**
 * @param {string} clusterId
 * @param {Report} report
 * @returns {Promise<void>}
 */
async function run(clusterId, report) {
  const transfer = { receivedBytes: 0, cancellation: new AbortController() };
  running = transfer;
  report(null);
  let outcome = null;
  try {
    const { file, revision } = await receive(transfer);
    download(`raftkv-${clusterId}-r${revision}.backup`, file);
    outcome = notice('ok', `Downloaded ${size(file.size)} at revision ${revision}.`);
  } catch (error) {
    const reason = error instanceof api.ApiError ? error.message : 'The transfer was interrupted.';
    if (!transfer.cancellation.signal.aborted) outcome = notice('error', `The download failed. ${reason}`);
  }
  running = null;
  report(outcome);
}

/**
 * @param {Transfer} transfer
 * @returns {Promise<{ file: Blob, revision: string | null }>}
 */
async function receive(transfer) {
  const silence = new AbortController();
  const startTimer = () => setTimeout(() => silence.abort(), SILENCE_MS_MAX);
  let timer = startTimer();
  const counter = new TransformStream({
    transform(chunk, output) {
      transfer.receivedBytes += chunk.length;
      clearTimeout(timer);
      timer = startTimer();
      output.enqueue(chunk);
    },
  });
  try {
    const signal = AbortSignal.any([transfer.cancellation.signal, silence.signal]);
    const response = await api.send('GET', 'v1/backup', { signal });
    const file = await new Response(response.body?.pipeThrough(counter)).blob();
    return { file, revision: response.headers.get('x-raft-revision') };
  } finally {
    clearTimeout(timer);
  }
}
