// Root pastes the console's command, which adds a second member to a secured cluster.
// SPARE_PORTS has reserved ports.

const { members, order, story } = require('./browser');

const sparePorts = process.env.SPARE_PORTS.split(',');
const NEW_PORT = /(?<=--advertise-peer \S+:|--port )\d+/g;

story(async ({ page, see }) => {
  await page.goto(`${members[0]}/`);
  await page.getByLabel('User').fill('root');
  await page.getByLabel('Password').fill('password');
  await page.keyboard.press('Enter');
  await see('Start the second on the same machine');
  const offered = await page.getByRole('region', { name: 'Add a member' }).locator('pre').innerText();
  // Other tests may have the offered ports.
  const command = offered.replace(NEW_PORT, () => sparePorts.pop());
  await order('raftkv', command.replace(/^raftkv /, ''));
  await see('Start the third on the same machine');
}, /401/);
