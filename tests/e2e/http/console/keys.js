// An operator browses, creates, edits and deletes keys, while another client writes them, too.

const { assert, members, request, story } = require('./browser');

const get = async (key) => String(await request('GET', `/v1/kv/${key}`));

story(async ({ page, see, click, check }) => {
  await page.goto(`${members[0]}/`);
  await see('The cluster is healthy. It accepts writes, but tolerates no failure.');
  await click('Keys');
  await see('The store is empty.');

  await request('PUT', '/v1/kv/app/config?ttl=1h', '{"id":12345678901234567890,"regions":["eu","us"],"debug":{}}');
  await request('PUT', '/v1/kv/motd', 'Welcome');
  const puts = Array.from({ length: 120 }, (_, n) => ({ put: { key: `user/${1000 + n}`, value: 'x' } }));
  await request('POST', '/v1/txn', JSON.stringify({ then: puts }));
  await page.reload();
  await see('motd');
  assert.deepEqual(await page.locator('.folder, .file').allInnerTexts(), ['app/', 'user/', 'motd']);
  await check('keys');

  // Each page has a URL.
  await click('user/');
  await click('Next');
  await see('1050');
  await click('Next');
  await see('1119');
  await click('Previous');
  await page.reload();
  await see('1099');
  await click('Previous');
  await see('1000');

  await page.goto(`${members[0]}/#/key?key=app/config`);
  await see(/59 min left of 60 min/);
  assert.match(await page.locator('pre').innerText(), /^{\n {2}"id": 12345678901234567890,\n/);
  await check('key');
  await click('Hex');
  await see('000000  7b 22 69 64');

  // An edit does not overwrite a change that the operator has not seen, and keeps the TTL.
  await click('Edit');
  await page.getByLabel('Value').fill('mine');
  await request('PUT', '/v1/kv/app/config?ttl=30m', 'theirs');
  await click('Save');
  await click('Save anyway');
  await see('Another client wrote this value');
  await see('theirs');
  assert.equal(await get('app/config'), 'theirs');
  await check('conflict');
  await click('Overwrite it');
  await click('Save anyway');
  await see(/min left of 30 min/);
  assert.equal(await get('app/config'), 'mine');

  // Neither does a delete.
  await click('Delete');
  await request('PUT', '/v1/kv/app/config', 'newer');
  await click('Delete key');
  await see('The key has changed since you opened it');
  await see('newer');

  // The history shows each change as a diff, and reverts it.
  await see('+ newer');
  assert.deepEqual(await page.locator('details[open] .diff > *').allInnerTexts(), ['- mine', '+ newer']);
  await check('history');
  await click('Revert to before this change');
  await see('the key may be a lock. It will never expire.');
  await click('Revert key');
  await see('Reverted.');
  await see('+ mine');
  assert.equal(await get('app/config'), 'mine');

  await click('Delete');
  await click('Delete key');
  await see('This key does not exist.');
  await click('Undo');
  await see('Restored 1 key.');
  assert.equal(await get('app/config'), 'mine');

  // The keyboard is enough to create a key.
  await page.goto(`${members[0]}/#/new?prefix=app/`);
  await page.getByLabel(/^Key/).focus();
  for (const key of ['End', 'k', 'Tab', 'v', 'Tab', 'Tab', 'Enter']) await page.keyboard.press(key);
  await see('Last changed');
  assert.equal(await get('app/k'), 'v');

  await page.goto(`${members[0]}/#/keys?prefix=user/`);
  // A deletion that could not be undone needs a second confirmation.
  const json = { detail: 'not applied: this deletion could not be undone', outcome: 'not_applied' };
  await page.route(/if_reversible=true/, (route) => route.fulfill({ status: 412, json }), { times: 1 });
  await click('Delete prefix');
  await click('Delete 120 keys');
  await see('This deletion could not be undone.');
  await click('Cancel');

  await click('Delete prefix');
  await see('Delete 120 keys?');
  await check('delete-prefix');
  await click('Delete 120 keys');
  await see('Deleted 120 keys.');
  await see('No keys have this prefix.');

  // The undo does not overwrite a key that exists again.
  await request('PUT', '/v1/kv/user/1100', 'new');
  await click('Undo');
  await see('Restored 119 keys. Skipped 1 key changed by a later write.');
  await see(/raftkv revert PREFIX --prefix --to \d+/);
  assert.deepEqual([await get('user/1100'), await get('user/1119')], ['new', 'x']);

  // The feed opens with the recent changes under its prefix, and misses none while it is paused.
  await page.goto(`${members[0]}/#/changes?prefix=app/`);
  await see('live');
  await see('theirs');
  await request('PUT', '/v1/kv/app/first', 'one');
  await request('PUT', '/v1/kv/other', 'two');
  await see('app/first');
  await click('Pause');
  await request('DELETE', '/v1/kv/app/first');
  await request(
    'POST',
    '/v1/txn',
    JSON.stringify({ then: puts.map(({ put }) => ({ put: { ...put, key: `app/${put.key}` } })) }),
  );
  await check('changes');
  await see(/^1 new change$/);
  await click('Resume');
  await see('122 new changes');
  await see('app/user/1119');
  await see('Show all 120 changes');
  await see('app/first');

  // An undo covers the whole revision, except for a key that has changed again.
  await request('PUT', '/v1/kv/app/user/1119', 'rewritten');
  await see('rewritten');
  await click('Show all 120 changes');
  await see('Changes in revision');
  await click('Undo');
  await see('skip app/user/1119: changed by a later write');
  await click('Undo 119 keys, exclude 1');
  await see('Reverted 119 keys.');
  assert.equal(await get('app/user/1119'), 'rewritten');

  // A prefix delete is still found and undone after other writes have pushed it off the first page.
  for (const half of ['a', 'b']) {
    const then = puts.map(({ put }) => ({ put: { ...put, key: `shop/${half}/${put.key}` } }));
    await request('POST', '/v1/txn', JSON.stringify({ then }));
  }
  await request('DELETE', '/v1/kv?prefix=shop/');
  for (let n = 0; n < 30; n++) await request('PUT', '/v1/kv/visits', `visit ${n}`);
  await click('Changes');
  await see('visit 0');
  const reads = [];
  page.on('request', (sent) => reads.push(new URL(sent.url()).searchParams));
  await click('Older changes');
  await see('Show all 240 changes');
  // The large revision needs a second request, which continues the first instead of repeating it.
  const hasCursor = reads.filter((query) => query.has('at')).map((query) => query.has('cursor'));
  assert.deepEqual(hasCursor, [false, true]);
  await check('older-changes');
  await click('Show all 240 changes');
  for (const key of ['shop/b/user/1020', 'shop/a/user/1040']) {
    await see(key);
    await click('Older changes');
  }
  await see('shop/a/user/1000');
  assert.equal(await page.locator('tbody tr').count(), 40);
  await click('Undo');
  await click('Undo 240 keys');
  await see('Restored 240 keys.');
  assert.equal(JSON.parse(await request('GET', '/v1/kv?prefix=shop/&count_only=true')).count, 240);
}, /status of 412/);
