// @ts-check
// The cluster changes while the login form is shown, and the page keeps up.

const assert = require('node:assert/strict');
const { members, order, story } = require('./browser');

const USER = 'an-operator-with-a-name-that-is-far-too-long-for-the-header-on-a-phone-screen';

/** @type {(method: string, path: string, json?: object) => Promise<void>} */
async function asRoot(method, path, json) {
  const headers = { authorization: `Basic ${btoa('root:password')}` };
  const response = await fetch(`${members[1]}/v1/${path}`, { method, headers, body: JSON.stringify(json) });
  assert(response.ok, await response.text());
}

story(async ({ page, see, click, check }) => {
  /** @type {(password: string) => Promise<void>} */
  async function logIn(password) {
    await page.getByRole('textbox', { name: 'User' }).fill(USER);
    await page.getByLabel('Password').fill(password);
    await page.keyboard.press('Enter');
  }
  /** @type {(level: string) => Promise<void>} */
  const connection = (level) => page.locator(`.connection.${level}`).waitFor();

  await asRoot('POST', 'users', { name: USER, password: 'first' });
  await asRoot('PUT', `users/${USER}/roles/root`);
  await asRoot('POST', 'members/2/lead');
  await page.goto(`${members[0]}/`);
  await logIn('first');
  await see('tolerates 1 failure');
  await check('long-user');

  // A dead member offers no transfer, and the end of the login closes an open dialog.
  await click('Make leader: member-3');
  await order('kill', 0);
  await see('member-1 does not respond.');
  assert.equal(await page.getByText('Make leader').count(), 0);
  await asRoot('PUT', `users/${USER}/password`, { password: 'second' });
  await order('start', 0);
  await see('Your login is no longer valid');
  await page.locator('dialog').waitFor({ state: 'detached' });

  await connection('ok');
  assert.equal(await page.locator('#banner').innerText(), '');
  await order('kill', 0);
  await connection('error');
  await check('logged-out');
  await order('start', 0);
  await connection('ok');

  // Turning authentication off removes the form, and costs no edit.
  await logIn('second');
  await page.getByLabel('Password').waitFor({ state: 'detached' });
  await page.goto(`${members[0]}/#/new?prefix=note`);
  await page.getByLabel('Value').fill('draft');
  await asRoot('PUT', `users/${USER}/password`, { password: 'third' });
  await see('Your login is no longer valid');
  await asRoot('PUT', 'auth', { enabled: false });
  await click('Save');
  await see('Last changed');
  assert.equal(await (await fetch(`${members[0]}/note`)).text(), 'draft');
}, /Failed to load resource|did not respond/);
