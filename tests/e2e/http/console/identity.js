// The page shows each user what the server permits, also when an operator changes the user. MEMBERS
// has two URLs of the first member: the port with TLS, and that of `--listen-plain`.

const fs = require('node:fs');
const os = require('node:os');
const { assert, members, order, story } = require('./browser');

const [secure, plain] = members;
const raftkv = (line) => order('raftkv', line);

async function steps({ page, see, click }) {
  const lacks = (text) => page.getByText(text).waitFor({ state: 'detached' });
  const logIn = async (user) => {
    await page.getByLabel('User').fill(user);
    await page.getByLabel('Password').fill('password');
    await page.keyboard.press('Enter');
  };

  await page.goto(`${secure}/`);
  await click('Use a client certificate');
  await page.locator('#account').getByText('web', { exact: true }).waitFor();
  await see('tolerates 1 failure');
  await lacks('Download a backup');
  await click('Keys');
  await see('The user web may not read all keys here.');

  // A restricted user undoes a deletion in Keys, and another one in Changes.
  await click('app/…');
  await click('Delete prefix');
  await click('Delete 1 key');
  await click('Undo');
  await see('Restored 1 key.');
  await raftkv('del app/color');
  await click('Watch');
  await page.getByRole('button', { name: 'Undo', exact: true }).first().click();
  await click('Undo 1 key');
  await see('Restored 1 key.');

  await click('Cluster');
  await raftkv('user grant web root');
  await see('Download a backup');
  await raftkv('user revoke web root');
  await lacks('Download a backup');
  await click('Log out');
  await click('Use a client certificate');
  await see('tolerates 1 failure');
  await raftkv('user delete web');
  await see('or the user was deleted');

  await page.goto(`${plain}/`);
  await logIn('ann');
  await see('tolerates 1 failure');
  await raftkv('user passwd ann');
  await see('the password has changed');
  await logIn('ann');
  await page.getByLabel('Password').waitFor({ state: 'detached' });

  // The other members' ports require TLS, so a link would be a dead end.
  await order('kill', 0);
  await see('Connect to another member as you did to this one: member-2 and member-3.');
  assert.equal(await page.locator('#banner a').count(), 0);
}

async function main() {
  for (const line of [
    'role add app',
    'role grant app readwrite app/ --prefix',
    'user add web --no-password',
    'user grant web app',
    'user add ann',
    'put app/color blue',
  ]) {
    await raftkv(line);
  }
  const directory = fs.mkdtempSync(`${os.tmpdir()}/raftkv-identity-`);
  await raftkv(`cert user web --dir ${directory}`);
  const [cert, key] = ['crt', 'key'].map((extension) => fs.readFileSync(`${directory}/web.${extension}`));
  fs.rmSync(directory, { recursive: true });
  await story(steps, /Failed to load resource|did not respond/, { clientCertificates: [{ origin: secure, cert, key }] });
}

main();
