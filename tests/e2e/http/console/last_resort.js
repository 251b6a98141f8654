// An operator wants to move leadership in a cluster whose third member has --last-resort.

const { assert, members, story } = require('./browser');

story(async ({ page, see }) => {
  await page.goto(`${members[0]}/`);
  await see('last resort');
  await page.getByRole('button', { name: /Make leader: member-[12]/ }).first().waitFor();
  assert.equal(await page.getByRole('button', { name: 'Make leader: member-3' }).count(), 0);
});
