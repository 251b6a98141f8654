// An operator looks around in a store with many keys, follows a key and a lock, and edits JSON.

const { assert, members, request, story } = require('./browser');

const put = (key, value) => request('PUT', `/v1/kv/${key}`, value);

async function putMany(length, key, value) {
  for (let first = 0; first < length; first += 100) {
    const then = Array.from({ length: 100 }, (_, n) => ({ put: { key: key(1000 + first + n), value } }));
    await request('POST', '/v1/txn', JSON.stringify({ then }));
  }
}

story(async ({ page, see, click, check }) => {
  await putMany(600, (n) => `session:${n}`, 'token');
  await putMany(900, (n) => `users/${n}`, '{"name":"Ann","plan":"team"}');
  await putMany(100, (n) => `flag-${n}`, 'on');
  await put('config/limits', '{"max":10}');
  await put('config/max_connections?ttl=90m', '250');
  await put('config/notes', 'first\r\nsecond');

  // `users/` sorts after two pages of keys.
  await page.goto(`${members[0]}/#/keys`);
  await see('1,603 keys in the store');
  await see('1–50 of 100');
  assert.deepEqual(await page.locator('.folders li').allTextContents(), ['config/3 keys', 'session:600 keys', 'users/900 keys']);
  await check('folders');
  await page.getByLabel('Part of a key name').fill('S/189');
  await click('Search');
  await see('users/1899');
  assert.equal(await page.locator('tbody tr').count(), 10);
  await page.goto(`${members[0]}/#/keys?prefix=users/&search=users/1777`);
  await see('1777');

  // The page's own requests make this machine a client.
  await page.goto(`${members[0]}/#/clients`);
  await page.locator('.clients td', { hasText: '127.0.0.1' }).waitFor();
  await check('clients');

  // A colon after a slash is part of the name.
  await put('services/api/10.0.0.1:8080', 'up');
  await page.goto(`${members[0]}/#/keys?prefix=services/api/`);
  await click('10.0.0.1:8080');
  await see('Last changed');
  assert.deepEqual(await page.locator('.breadcrumbs > *').allTextContents(), ['Keys', 'services/', 'api/', '10.0.0.1:8080']);

  // The flat list saves opening a folder for each key, and stays flat on its next page.
  await putMany(100, (n) => `teams/${n}/profile`, '{}');
  await page.goto(`${members[0]}/#/keys?prefix=teams/`);
  await click('Flat');
  await see('1000/profile');
  await see('1–50 of 100');
  await click('Next');
  await see('1099/profile');

  await page.goto(`${members[0]}/#/keys?prefix=config/`);
  await see('{"max":10}');
  await see(/^8\d min$/);
  await check('values');

  // The page of a key follows other clients.
  await click('limits');
  await see('"max": 10');
  await put('config/limits', '{"max":20}');
  await page.locator('pre', { hasText: '"max": 20' }).waitFor();
  const [download] = await Promise.all([page.waitForEvent('download'), click('Download')]);
  assert.equal(download.suggestedFilename(), 'limits.json');

  await click('Edit');
  assert.equal(await page.getByLabel('Value').inputValue(), String(await request('GET', '/v1/kv/config/limits')));
  await click('Indent JSON');
  assert.equal(await page.getByLabel('Value').inputValue(), '{\n  "max": 20\n}');
  await page.getByLabel('Value').fill('{\n  "max": 30,\n}');
  await see('This is not valid JSON.');
  await check('editor');
  await click('Leases');
  await see('Discard your changes?');
  await click('Cancel');
  await page.locator('dialog').waitFor({ state: 'detached' });
  await page.getByLabel('Value').fill('{\n  "max": 30\n}');
  await click('Compact JSON');
  await click('Save');
  await see('Last changed');
  assert.equal(String(await request('GET', '/v1/kv/config/limits')), '{"max":30}');

  await page.goto(`${members[0]}/#/edit?key=config/notes`);
  await page.getByLabel('Value').fill('one\ntwo');
  await click('Save');
  await see('Last changed');
  assert.equal(String(await request('GET', '/v1/kv/config/notes')), 'one\r\ntwo');

  // A key that has gone during an edit does not silently return without its TTL.
  await put('config/token?ttl=1h', 'old');
  await page.goto(`${members[0]}/#/edit?key=config/token`);
  await page.getByLabel('Value').fill('new');
  await request('DELETE', '/v1/kv/config/token');
  await click('Save');
  await click('Create it again');
  await see('Create it without a TTL?');
  await click('Create it');
  await see('Last changed');

  // A list updates while one of its links has the focus, and the focus stays on that key.
  await page.goto(`${members[0]}/#/keys?prefix=config/`);
  await page.getByRole('link', { name: 'notes', exact: true }).focus();
  await put('config/first', 'shifts the rows');
  await see('shifts the rows');
  await page.locator('a:focus', { hasText: 'notes' }).waitFor();

  // Hidden values appear in no view and no tooltip, even after a reload.
  const showsSecret = () =>
    page.evaluate(() => {
      const inputs = [...document.querySelectorAll('textarea')].filter((input) => input.checkVisibility());
      const titles = [document, ...document.querySelectorAll('[title]')].map(({ title }) => title);
      return [document.body.innerText, titles, inputs.map(({ value }) => value)].join().includes('s3cret');
    });
  await put('config/api_key', '{"a":s3cret}');
  await see('s3cret');
  await click('Hide values');
  assert(!(await showsSecret()));
  await page.reload();
  for (const [view, loaded] of [
    ['keys?prefix=config/', 'api_key'],
    ['changes', 'config/api_key'],
    ['edit?key=config/api_key', 'Edit as hex'],
    ['key?key=config/api_key', 'Revert to before this change'],
  ]) {
    await page.goto(`${members[0]}/#/${view}`);
    await see(loaded);
    assert(!(await showsSecret()), view);
  }
  await check('hidden');

  // A revealed key stays revealed in its editor. Syntax errors and conflicts are hidden like the value.
  await click('Reveal');
  await click('Edit');
  await see('Edit as hex');
  assert(await showsSecret());
  await click('Hide values');
  await put('config/api_key', 'new s3cret');
  await click('Save');
  await see('Save invalid JSON?');
  assert(!(await showsSecret()));
  await click('Save anyway');
  await see('Another client wrote this value');
  assert(!(await showsSecret()));
  await click('Reveal');
  await see('new s3cret');
  await click('config/');
  await see('max_connections');
  assert(!(await showsSecret()));
  await click('Show values');
  assert(await showsSecret());

  // The oldest key holds a lock, although it sorts last here. Its lease ID is too large for a number.
  const [holder, waiter] = ['9007199254740993', '17'];
  for (const id of [holder, waiter]) await request('POST', `/v1/leases?ttl=1h&id=${id}`);
  await request('POST', `/v1/locks/jobs/backup?lease=${holder}&value=backup.sh%20on%20web-1`);
  await put(`jobs/backup/11?lease=${waiter}`, '');
  await click('Leases');
  await see('Waiting');
  const cells = () => page.locator('.locks td').allInnerTexts();
  assert.deepEqual(await cells(), ['jobs/backup', `backup.sh on web-1\n${holder}`, waiter]);
  await check('leases');
  await click('Hide values');
  assert.doesNotMatch((await cells())[1], /web-1/);
  await click('jobs/backup/20000000000001');
  await see('Last changed');
  await click(holder);
  await see('Waiting');
  await check('lease');
  await click('Revoke');
  await click('Revoke lease');
  await see('This lease has ended');

  // The first page shows a lock whose lease is on the second. A page past the end shows the last.
  for (let id = 100; id < 160; id++) await request('POST', `/v1/leases?ttl=1h&id=${id}`);
  await request('POST', '/v1/locks/jobs/report?lease=159');
  await click('Leases');
  await see('1–50 of 61');
  await page.locator('.locks').getByText('jobs/report').waitFor();
  await page.goto(`${members[0]}/#/leases?offset=500`);
  await see('51–61 of 61');

  // Locks have their own pages, and a search.
  for (let id = 100; id < 160; id++) await request('POST', `/v1/locks/batch-${id}?lease=${id}`);
  await request('POST', '/v1/locks/zz-nightly?lease=100');
  await click('Leases');
  await see('1–50 of 63');
  await page.getByRole('link', { name: 'Next' }).first().click();
  await see('51–63 of 63');
  await see('zz-nightly');
  await page.getByLabel('Part of a lock name').fill('NIGHT');
  await click('Search');
  await page.locator('.locks tbody tr:only-child', { hasText: 'zz-nightly' }).waitFor();
  await check('lock-search');

  // The timeline has a finding and its repair.
  const finding = { member: 99, kind: 'log', detail: 'its log differs', unix_millis: Date.now(), is_open: true };
  const status = JSON.parse(await request('GET', '/status'));
  await page.route('**/status*', (route) => route.fulfill({ json: { ...status, findings: [finding] } }));
  await page.goto(`${members[0]}/#/`);
  await see('The integrity check of member 99 failed');
  finding.is_open = false;
  await see(/member 99 failed: its log differs.* is repaired/);

  await see('--history-bytes');
  Object.assign(status.settings[0], { capped_by: 99, disagreement: { 98: '2GiB', 99: '1GiB' } });
  await see('Capped by the memory of member 99');
  await see(/2GiB on member 98, 1GiB on member 99/);
  await check('settings');

  await see('Overhead');

  // The page shows each problem of the verdict, also one that it has never heard of.
  const verdict = JSON.parse(await request('GET', '/v1/verdict'));
  const problem = { name: 'FromTheFuture', severity: 'critical', cause: 'it is <b>new</b>', action: 'run `this`' };
  const json = { ...verdict, problems: [problem], slow_parts: 'the disk of member 1 took long' };
  await page.route('**/v1/verdict', (route) => route.fulfill({ json }));
  await see('Requests may be slow: the disk of member 1 took long.');
  await see('It is <b>new</b>.');
  await page.locator('.health.error code', { hasText: 'this' }).waitFor();
}, /status of 404/);
