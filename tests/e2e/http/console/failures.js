// An operator keeps the console open while members fail, return and join.

const fs = require('node:fs');
const { assert, members, order, request, story } = require('./browser');

story(async ({ page, see, click, check }) => {
  const fact = (name) => page.locator('.facts div', { hasText: name }).locator('dd');
  await request('PUT', '/v1/kv/color', 'blue');
  await request('POST', '/v1/members/2/lead');
  await page.goto(`${members[0]}/`);
  await see('The cluster is healthy. It accepts writes, and tolerates 1 failure.');
  await see('just now');
  await see(/round trip [\d.]+ m?s/);
  await check('cluster');

  const [download] = await Promise.all([page.waitForEvent('download'), click('Download a backup')]);
  assert.equal(fs.readFileSync(await download.path(), 'latin1').slice(0, 8), 'raftkvS\n');

  // A double click starts one download. Its failure is reported in whichever view is open.
  const downloads = [];
  await page.route('**/v1/backup', (route) => downloads.push(route));
  await page.getByRole('button', { name: 'Download a backup' }).dblclick();
  await see('Downloading…');
  await click('Leases');
  await see('No leases.');
  assert.equal(downloads.length, 1);
  await downloads[0].abort();
  await see('Backup: The download failed.');
  await click('Dismiss');
  await click('Cluster');

  // The operator cancels a download that hangs.
  await click('Download a backup');
  await Promise.all([page.waitForEvent('requestfailed', (sent) => sent.url().endsWith('/backup')), click('Cancel')]);
  await see('Download a backup');
  assert.equal(await page.getByText('The download failed.').count(), 0);

  // The target loses its oldest backup, and the operator puts it back.
  await see('Restorable from');
  const { backup } = await (await fetch(`${members[0]}/status`)).json();
  const oldest = `${backup.to}/${fs.readdirSync(backup.to, { recursive: true }).sort().find((name) => name.endsWith('.backup'))}`;
  fs.renameSync(oldest, `${oldest}.moved`);
  await see('The backups have a gap');
  await see('Damaged files: 1');
  await check('backup-gap');
  fs.renameSync(`${oldest}.moved`, oldest);

  await page.route('**/lead', (route) => route.abort(), { times: 1 });
  await click('Make leader: member-3');
  await click('Transfer leadership');
  await click('Dismiss');
  await page.getByText('Outcome unknown.').waitFor({ state: 'detached' });
  await click('Make leader: member-3');
  await click('Transfer leadership');
  await see(/member-3 won the election for term \d+/);

  await order('kill', 2);
  await see('The cluster has 1 problem. It accepts writes, but tolerates no failure.');
  await see('Member 3 (member-3) does not respond');
  await see('raftkv member remove 3');
  await fact('Leader')
    .getByText(/member-[12]/)
    .waitFor();
  assert.match(await page.locator('.timeline').innerText(), /member-[12] won the election[^]*member-3 won/);
  await see(/last seen \d/);
  // Each leader has appended entries, so the log has the colors of several terms.
  await page.locator('.cells').first().locator(`i[title*="term ${await fact('Term').innerText()},"]`).first().waitFor();
  assert(new Set(await page.locator('.cells').first().locator('i.committed').allInnerTexts()).size > 1);
  await check('member-down');

  await order('kill', 1);
  await see('The cluster has no quorum, and does not accept writes, as far as member 1 can see.');
  assert.equal(await page.getByRole('link', { name: 'member-3' }).getAttribute('href'), `${members[2]}/#/`);
  await check('no-quorum');
  await click('Changes');
  await see('reconnecting');
  await see('Stale: this member has no quorum');
  await page.goto(`${members[0]}/#/key?key=color`);
  await page.reload();
  await see('Stale: this member has no quorum');
  await see('blue');
  await click('Edit');
  await page.getByLabel('Value').fill('green');
  await click('Save');
  await see('Not applied.');

  // The connection breaks after the member has applied the write.
  await order('start', 1);
  await page.locator('.connection.ok').waitFor();
  await page.route(
    '**/v1/txn',
    async (route) => {
      assert((await route.fetch()).ok());
      await route.abort();
    },
    { times: 1 },
  );
  await click('Save');
  await see('Outcome unknown.');
  await click('Save');
  await see('Last changed');
  assert.equal(JSON.parse(await request('GET', '/v1/kv?key=color')).kvs[0].version, 2);

  await click('Cluster');
  await order('start', 2);
  await see('tolerates 1 failure');
  await order('kill', 0);
  await see('member-1 does not respond.');
  assert.equal(await page.getByRole('link', { name: 'member-2' }).getAttribute('href'), `${members[1]}/#/`);
  await check('disconnected');
  await order('start', 0);
  await see('Reconnected to member-1.');
  await see('tolerates 1 failure');

  await order('add');
  await see(/member.4 was added/);
}, /Failed to load resource/);
