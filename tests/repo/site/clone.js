// A student opens the lab from a clone, with no build and no server.

const fs = require('node:fs');
const path = require('node:path');
const { CLONE, assert, story } = require('./browser.js');

const PLAYER = path.join(__dirname, '../../../docs/lab');

/** The player's scripts share one scope, in which a second function would silently replace the first. */
function assertDistinctFunctions() {
  const files = fs.readdirSync(PLAYER).filter((name) => name.endsWith('.js'));
  const code = files.map((name) => fs.readFileSync(path.join(PLAYER, name), 'utf8')).join('');
  const names = code.match(/(?<=^(async )?function )\w+/gm);
  assert.deepEqual(names, [...new Set(names)]);
}

/** The page opens on a cluster that elects a leader, unless the reader prefers reduced motion. */
async function watchPreview(page, open) {
  const preview = page.getByLabel('An election');
  await page.emulateMedia({ reducedMotion: 'reduce' });
  await open('docs/lab.html');
  await preview.getByRole('button', { name: 'Play' }).waitFor();
  await page.emulateMedia({ reducedMotion: 'no-preference' });
  await page.reload();
  const { y, height } = await preview.boundingBox();
  assert(y + height < page.viewportSize().height, 'the preview is on the first screen');
  await preview.getByText('candidate', { exact: true }).waitFor();
  await preview.getByRole('button', { name: 'Pause' }).click();
  await preview.getByRole('button', { name: 'Play' }).waitFor();
}

story(async ({ page, open, check }) => {
  assertDistinctFunctions();
  await watchPreview(page, open);
  await open('docs/lab.html#experiment-1-step-14');
  assert.equal(await page.locator('.lab-player:not(.lab-preview)').count(), 8);

  const player = page.getByLabel('Player for experiment 1');
  await player.getByText('The leader announces the commit.').waitFor();
  await page.keyboard.press('ArrowRight');
  await player.getByText('No, because it needs two votes').click();
  await player.getByText('See what happens').click();
  await page.reload();
  await player.getByText('Without member 2, no majority is left.').waitFor();

  const urls = await page.locator('a').evaluateAll((links) => links.map((link) => link.href));
  const broken = urls.filter((url) => url.startsWith('file:') && !fs.existsSync(new URL(url)));
  assert.deepEqual(broken, []);
  await check('clone');
}, CLONE);
