// The cluster loses its quorum in the middle of a large undo, and the operator reloads the page.

const { assert, countKeys, fillPrefix, members, order, request, story } = require('./browser');

// The undo takes 20 transactions, so the test has time to interrupt it after the first.
const KEYS = 40_000;

story(async ({ page, see, click, check }) => {
  const outcome = (level, text) => page.locator(`#undo .${level}`, { hasText: text }).waitFor();
  await fillPrefix('users/', KEYS, 'v');
  const { revision } = JSON.parse(await request('DELETE', '/v1/kv?prefix=users/'));
  await order('kill', 2);
  await page.goto(`${members[0]}/#/changes?revision=${revision}`);
  await click('Undo');
  await see('This undo is not atomic');

  const firstWrite = request('GET', `/v1/watch?key=users/100000&revision=${revision + 1}&wait=60s`);
  await Promise.all([
    click('Undo 40,000 keys'),
    firstWrite.then(() => order('kill', 1)),
    see(/[\d,]+ of 40,000 keys/),
    page.getByRole('button', { name: 'Undo', exact: true, disabled: true }).waitFor(),
  ]);
  await outcome('error', 'It may be incomplete.');
  await check('undo-stopped');

  // A reload neither forgets the stopped undo, nor continues it without asking.
  await order('start', 1);
  await page.locator('.connection.ok').waitFor();
  await page.reload();
  await outcome('error', 'It may be incomplete.');
  const restored = await countKeys('users/');
  assert(restored > 0 && restored < KEYS, `${restored} keys`);
  await click('Retry');
  await see('keys are already back');

  // The member starts the undo and loses its client. The next page learns that it was completed.
  const held = new Promise((resolve) => page.route('**/v1/undo?*', resolve, { times: 1 }));
  await click(`Undo ${(KEYS - restored).toLocaleString('en-US')} keys`);
  const started = await fetch((await held).request().url(), { method: 'POST', headers: { accept: 'application/x-ndjson' } });
  await started.body.cancel();
  await page.reload();
  await outcome('ok', '40,000 keys are already back');
  assert.equal(await countKeys('users/'), KEYS);
}, /Failed to load resource|did not respond/);
