// In a secured cluster, `ann` may write `app/` and read `shared/`. `admin` has the role root.

const { assert, members, order, story } = require('./browser');

story(async ({ page, see, click, check }) => {
  const logIn = async (user, password) => {
    await page.getByLabel('User').fill(user);
    await page.getByLabel('Password').fill(password);
    await page.keyboard.press('Enter');
  };
  const lacks = async (text) => assert.equal(await page.getByText(text).count(), 0, text);
  // With TLS, any name of the member works.
  const url = members[0].replace('127.0.0.1', 'kv.example');

  await page.goto(`${url}/#/keys`);
  await logIn('ann', 'wrong');
  await see('The user name or the password is wrong.');
  await check('login');
  await logIn('ann', 'password');
  await see('The user ann may not read all keys here.');
  await check('restricted');
  await click('shared/…');
  await click('note');
  await see('for-all');
  await lacks('Edit');

  await page.goto(`${url}/#/new?prefix=app/mine`);
  await page.reload();
  await page.getByLabel('Value').fill('draft');
  // A login that ends does not cost the unsaved edit.
  await page.route(
    '**/v1/positions',
    (route) => route.continue({ headers: { ...route.request().headers(), authorization: 'Bearer expired' } }),
    { times: 1 },
  );
  await see('Your login is no longer valid');
  await logIn('ann', 'password');
  await click('Save');
  await see('Last changed');
  await see('draft');

  // The server decides, whatever the URL says.
  await page.goto(`${url}/#/key?key=private`);
  await page.locator('.notice.error').waitFor();
  await lacks('for-root');
  await page.goto(`${url}/#/new?prefix=shared/mine`);
  await click('Save');
  await see('Not applied.');
  await click('Users');
  await see('These are your own.');
  await see('app/…');
  await lacks('admin');
  await click('Cluster');
  await see('tolerates 1 failure');
  await lacks('Make leader');
  await lacks('Download a backup');

  const revokedSession = await page.evaluate(() => sessionStorage['raftkv.session']);
  await click('Log out');
  await logIn('admin', 'password');
  await see('Download a backup');
  await click('Users');
  await see('All keys, and administration');
  await see('shared/…');
  await check('users');
  await click('Cluster');

  // An operator needs the console most when there is no quorum.
  await order('kill', 1);
  await order('kill', 2);
  await see('The cluster has no quorum');
  // The data leaves the screen before the member has answered.
  const revocation = new Promise((resolve) => page.route('**/v1/auth/tokens', resolve, { times: 1 }));
  await click('Log out');
  const route = await revocation;
  assert.equal(await page.locator('body').innerText(), 'Logging out…');
  await route.continue();
  await see('Your token was not revoked');
  await logIn('admin', 'wrong');
  await see('The user name or the password is wrong, as far as this member knows.');
  await logIn('admin', 'password');
  await see('The cluster has no quorum');

  // A tab whose token has ended before the outage gets the form, too.
  await page.evaluate((stored) => (sessionStorage['raftkv.session'] = stored), revokedSession);
  await page.reload();
  await see('Your login is no longer valid');
  await see('It may have no quorum. You can still log in.');
  await logIn('admin', 'password');
  await see('The cluster has no quorum');
}, /Failed to load resource/);
