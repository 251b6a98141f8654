// @ts-check
// The token of `root` expires during an edit. The member's tokens last a few seconds.

const assert = require('node:assert/strict');
const { members, story } = require('./browser');

const basic = `Basic ${btoa('root:password')}`;
/** @type {(authorization: string) => Promise<Response>} */
const readNote = (authorization) => fetch(`${members[0]}/v1/kv/note`, { headers: { authorization } });

story(async ({ page, see, click }) => {
  const password = page.getByLabel('Password');
  const value = page.getByLabel('Value');
  // On a slow machine, a token may also expire between two steps.
  const logInWhenAsked = () =>
    page.addLocatorHandler(password, async () => {
      await page.getByRole('textbox', { name: 'User' }).fill('root');
      await password.fill('password');
      await page.keyboard.press('Enter');
    });

  await page.goto(`${members[0]}/#/new?prefix=note`);
  await logInWhenAsked();
  await value.fill('first line\nsecond line');
  await page.removeLocatorHandler(password);

  await see('Your login is no longer valid: it has expired');
  const { authorization } = JSON.parse(await page.evaluate(() => sessionStorage['raftkv.session']));
  assert.equal((await readNote(authorization)).status, 401);
  assert(await value.isHidden());
  assert.equal((await readNote(basic)).status, 404);

  await logInWhenAsked();
  await click('Save');
  await see('Last changed');
  assert.equal(await (await readNote(basic)).text(), 'first line\nsecond line');
}, /status of 401/);
