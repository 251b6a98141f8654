// An operator takes back mistakes of all sizes, on a member whose history holds 32 MiB.

const { assert, countKeys, fillPrefix, members, request, story } = require('./browser');

const put = (key, value) => request('PUT', `/v1/kv/${key}`, value);
const get = async (key) => String(await request('GET', `/v1/kv/${key}`));
const deletePrefix = async (prefix) => JSON.parse(await request('DELETE', `/v1/kv?prefix=${prefix}`)).revision;

story(async ({ page, see, click, check }) => {
  const open = (view) => page.goto(`${members[0]}/#/${view}`);
  const outcome = (level, text) => page.locator(`#undo .${level}`, { hasText: text }).waitFor();
  const newestUndo = page.getByRole('button', { name: 'Undo', exact: true }).first();

  // The preview shows the line that differs, however long the value is.
  const config = (workers) => `${'# a comment\n'.repeat(50)}workers = ${workers}\n`;
  await put('config', config(8));
  await put('config', config(64));
  await open('changes');
  await newestUndo.dblclick();
  await see('+ workers = 8');
  assert.equal(await page.locator('dialog').count(), 1);
  assert.deepEqual(await page.locator('dialog del').allInnerTexts(), ['- workers = 64']);
  await check('undo-preview');

  // The list stays live, although the focus returns to it.
  await click('Cancel');
  await put('after-cancel', 'v');
  await see('after-cancel');
  await page.keyboard.press('Enter');
  await see('update config');

  // A write after the preview is not overwritten.
  await put('config', 'newer');
  await click('Undo 1 key');
  await outcome('error', 'Not applied. A key or a permission has changed');
  await click('Retry');
  await outcome('warning', 'Nothing was written. Skipped 1 key changed by a later write.');
  assert.equal(await get('config'), 'newer');

  // If the member says that a repeat cannot finish an undo, the page shows its advice and no Retry.
  const error = { status: 504, code: 'undo_incomplete', retryable: false, detail: 'finish it from the backups' };
  await see('newer');
  await newestUndo.click();
  await see('update config');
  await page.route('**/v1/undo?*', (route) => route.fulfill({ body: `${JSON.stringify({ error })}\n` }), { times: 1 });
  await click('Undo 1 key');
  await outcome('error', 'It may be incomplete. Finish it from the backups.');
  assert.equal(await page.getByRole('button', { name: 'Retry' }).count(), 0);
  await click('Dismiss');

  // A key with a TTL does not come back, and the page says so at each step.
  await put('jobs/lock?ttl=1h', 'v');
  await open('key?key=jobs/lock');
  await click('Delete');
  await click('Delete key');
  await see('Deleted. An undo skips 1 key with a lease or a TTL.');
  assert.equal(await newestUndo.count(), 0);
  await put('jobs/lock?ttl=1h', 'v');
  await put('jobs/plain', 'v');
  await open(`changes?revision=${await deletePrefix('jobs/')}`);
  await click('Undo');
  await click('Undo 1 key, exclude 1');
  await outcome('warning', 'Restored 1 key. Skipped 1 key with a lease or a TTL.');
  await check('undo-skipped');

  // A key that the application has put back does not block the others.
  await fillPrefix('flags/', 3, 'on');
  await open(`changes?revision=${await deletePrefix('flags/')}`);
  await put('flags/100001', 'on');
  await click('Undo');
  await click('Undo 2 keys');
  await outcome('ok', 'Restored 2 keys. 1 key is already back');

  // Large values need several transactions.
  await fillPrefix('files/medium/', 150, 'm'.repeat(40_000));
  await fillPrefix('files/large/', 5, 'l'.repeat(1 << 20));
  await open(`changes?revision=${await deletePrefix('files/')}`);
  await click('Undo');
  await see('This undo is not atomic');
  await click('Undo 155 keys');
  await outcome('ok', 'Restored 155 keys.');
  assert.equal(await countKeys('files/'), 155);
  assert.equal((await get('files/large/100004')).length, 1 << 20);

  // The history is full by now. The undo's own writes do not push the deletion out.
  await fillPrefix('docs/a/', 1200, 'd'.repeat(10_000));
  await open('keys?prefix=docs/');
  await click('Delete prefix');
  await click('Delete 1,200 keys');
  await see('Deleted 1,200 keys.');
  await click('Undo');
  await outcome('ok', 'Restored 1,200 keys.');
  assert.equal(await countKeys('docs/'), 1200);

  // The history can hold this deletion, but not its undo as well.
  await fillPrefix('docs/b/', 1200, 'd'.repeat(10_000));
  await click('Delete prefix');
  await click('Delete 2,400 keys');
  await click('Delete permanently');
  await see('Deleted 2,400 keys.');
  await click('Changes');
  await see('docs/b/101199');
  await newestUndo.click();
  await outcome('error', /raftkv undo \d+/);
  assert.equal(await countKeys('docs/'), 0);

  // This deletion exceeds the history.
  await fillPrefix('huge/', 36, 'h'.repeat(1 << 20));
  await deletePrefix('huge/');
  await put('later', 'v');
  await page.getByRole('link', { name: 'later', exact: true }).waitFor();
  assert.equal(await page.getByText('huge/').count(), 0);
  await see(/The history begins at revision \d+ .* in your backups/);
  await check('history-start');
}, /status of (409|410|412)/);
