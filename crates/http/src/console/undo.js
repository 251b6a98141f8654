// Previews an undo, starts it, and reports its progress. `POST /v1/undo` decides which keys it writes.
//
// A *selection* is the part of that request's query which says what to undo: a `revision`, and a
// `key` or a `prefix`. A tab runs one undo at a time, and reports it above all views.

import * as api from './api.js';
import { toLabel } from './bytes.js';
import { button, confirm, fill, h, notice, patch } from './dom.js';
import { count, integer } from './format.js';
import { describeSkips, describeUndone, keyList, previewOf, total, writesOf } from './preview.js';
import { session } from './session.js';

const STORAGE_KEY = 'raftkv.undo';
const EXCLUDE_ALL = { exclude_changed: true, exclude_leased: true };
const INCOMPLETE = 'It may be incomplete. ';
const DRY_RUN_TIMEOUT_MS = 60_000;

const area = document.querySelector('#undo');
/** `idle`, `previewing` or `running`. */
let phase = 'idle';

function enter(next) {
  phase = next;
  for (const element of document.querySelectorAll('button.undo')) element.disabled = phase === 'running';
}

/** Creates a button that calls `action`, unless another undo is in progress. */
function actionButton(label, { revision }, action) {
  const onclick = () => phase === 'idle' && action();
  return h('button.small.undo', { type: 'button', disabled: phase === 'running', 'data-target': revision, onclick }, label);
}

/** Creates a button that previews an undo, and runs it if the user confirms. */
export const undoButton = (selection, label = 'Undo') => actionButton(label, selection, () => previewAndRun(selection));

const dryRun = (selection) =>
  api.call('POST', 'v1/undo', { query: { ...selection, ...EXCLUDE_ALL, dry_run: true }, timeoutMs: DRY_RUN_TIMEOUT_MS });

/** Reports a deletion, and offers to bring back the keys that an undo would restore. */
export async function deletedNotice(text, selection) {
  const undo = actionButton('Undo', selection, () => {
    undo.parentNode.remove();
    run(selection, EXCLUDE_ALL);
  });
  try {
    const plan = await dryRun(selection);
    const skips = describeSkips('An undo skips', plan.excluded) + describeSkips('It cannot write', plan.blocked);
    const canUndo = writesOf(plan) > 0 && total(plan.blocked) === 0;
    return notice('ok', text, skips, ' ', canUndo && undo);
  } catch (error) {
    // After an outage, the undo may still work.
    const isTemporary = error.status === 0 || error.status === 503;
    return notice('ok', text, ' ', isTemporary ? undo : `The console cannot undo this. ${explain(error, selection)}`);
  }
}

async function previewAndRun(selection) {
  enter('previewing');
  markStopped();
  let exclusions;
  try {
    exclusions = await ask(selection, await dryRun(selection));
  } catch (error) {
    report(selection, failure(error, selection));
  }
  enter('idle');
  if (exclusions) await run(selection, exclusions);
}

/** Shows a plan. Returns the exclusions that the user has accepted, or null if the undo must not run. */
async function ask(selection, plan) {
  const writes = writesOf(plan);
  if (total(plan.blocked) > 0) {
    report(selection, notice('error', 'Nothing was written.', describeSkips('Cannot write', plan.blocked), keyList(plan)));
    return null;
  }
  if (writes === 0) {
    sessionStorage.removeItem(STORAGE_KEY);
    report(selection, resultNotice(selection, plan));
    return null;
  }
  const skips = total(plan.excluded);
  const action = `Undo ${count(writes, 'key')}${skips > 0 ? `, exclude ${integer(skips)}` : ''}`;
  if (!(await confirm(`Undo ${describe(selection)}?`, previewOf(plan, selection.revision), action))) return null;
  // A key that is back in its earlier state has changed, too.
  const hasChanged = 'changed' in plan.excluded || plan.already_undone > 0;
  return { exclude_changed: hasChanged, exclude_leased: 'leased' in plan.excluded };
}

const readStored = () => JSON.parse(sessionStorage.getItem(STORAGE_KEY));

/** Follows the undo that this tab was running before a reload. Repeating its request is safe. */
export function resumeUndo() {
  const { selection, exclusions, user, isStopped } = readStored() ?? {};
  if (!selection || user !== session.user) return;
  if (isStopped) report(selection, notice('error', INCOMPLETE, undoButton(selection, 'Retry')));
  else run(selection, exclusions, { isRepeat: true });
}

/** Leaves the next step of the stored undo to the user, so that a reload only reports it. */
function markStopped() {
  const stored = readStored();
  if (stored) sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ ...stored, isStopped: true }));
}

async function run(selection, exclusions, { isRepeat = false } = {}) {
  enter('running');
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ selection, exclusions, user: session.user }));
  showProgress(selection);
  area.scrollIntoView({ block: 'nearest' });
  try {
    const result = await send({ ...selection, ...exclusions }, (progress) => showProgress(selection, progress));
    sessionStorage.removeItem(STORAGE_KEY);
    report(selection, resultNotice(selection, result, isRepeat && 'Finished. '));
  } catch (error) {
    const isUnknown = isRepeat || error.outcome !== 'not_applied';
    if (!isUnknown) sessionStorage.removeItem(STORAGE_KEY);
    // A request without a response may have ended because of a reload, while the undo continues.
    if (error.status !== 0) markStopped();
    const outcome = isUnknown ? INCOMPLETE : 'Not applied. ';
    report(selection, failure(error, selection, outcome));
  }
  enter('idle');
}

/** Runs an undo on the member, and returns its result. */
async function send(query, onProgress) {
  const response = await api.send('POST', 'v1/undo', { query, accept: 'application/x-ndjson', signal: null });
  for await (const { progress, result, error } of api.jsonLines(response)) {
    if (result) return result;
    if (error) throw new api.ApiError(error.status, error);
    if (progress) onProgress(progress);
  }
  throw api.noResponse();
}

function showProgress(selection, { done, total } = {}) {
  const counts = total !== undefined && `${integer(done)} of ${count(total, 'key')}`;
  const bar = h('progress', { value: done, max: total, 'aria-label': 'Progress' });
  patch(area, notice('unknown', h('div.row', {}, h('span', {}, `Undoing ${describe(selection)}…`), bar, counts)));
}

/** The notice is green only if no key was left out. */
function resultNotice(selection, result, introduction) {
  const verb = result.updated + result.deleted > 0 ? 'Reverted' : 'Restored';
  const writes = writesOf(result);
  const hasSkips = total(result.excluded) > 0;
  return notice(
    hasSkips ? 'warning' : 'ok',
    introduction,
    writes > 0 && `${verb} ${count(writes, 'key')}.`,
    describeUndone(result),
    writes + result.already_undone === 0 && 'Nothing was written.',
    describeSkips('Skipped', result.excluded),
    'changed' in result.excluded && ` To take back the later writes too, run \`${revertCommand(selection)}\`.`,
    hasSkips && keyList(result),
  );
}

const revertCommand = ({ revision, key }) => `raftkv revert ${key ? 'KEY' : 'PREFIX --prefix'} --to ${revision - 1}`;

function report(selection, message) {
  const dismiss = () => {
    sessionStorage.removeItem(STORAGE_KEY);
    fill(area);
  };
  const text = h('div.grow', {}, h('strong', {}, `Undo of ${describe(selection)}: `), [...message.childNodes]);
  message.append(h('div.row', {}, text, button('Dismiss', dismiss, 'small')));
  fill(area, message);
  area.scrollIntoView({ block: 'nearest' });
}

const describe = ({ revision, prefix }) => `revision ${revision}${prefix ? ` under ${toLabel(prefix)}` : ''}`;

/** A retry starts with a new preview. It cannot help if the history lacks the revision or the room. */
function failure(error, selection, outcome) {
  const isLost = error.code === 'undo_incomplete' && !error.retryable;
  const isFinal = isLost || ['compacted', 'history_too_small'].includes(error.code);
  return notice('error', outcome, explain(error, selection), ' ', !isFinal && undoButton(selection, 'Retry'));
}

function explain(error, { revision }) {
  // The server's text names query parameters, which the preview chooses here.
  if (['undo_blocked', 'conflict'].includes(error.code)) return 'A key or a permission has changed since the preview.';
  const advice = ` If you have backups, run \`raftkv undo ${revision} --from LOCATION\`.`;
  return error.code === 'compacted' ? error.message + advice : error.message;
}

// A success needs no further attention in the next view.
addEventListener('hashchange', () => area.querySelector('.ok')?.remove());
