// Opens the built site in Chromium for one story. Run `scripts/site build` first. With
// SCREENSHOTS=DIR, each checked view is also saved there.

const assert = require('node:assert/strict');
const { execFileSync } = require('node:child_process');
const fs = require('node:fs');
const path = require('node:path');
const { pathToFileURL } = require('node:url');
const axe = require('axe-core');
const { chromium } = require('playwright-core');

const DIRECTORY = path.join(__dirname, '../../../target/site/html');
// GitHub Pages also serves a project's site below a path.
const SITE = 'https://site.test/raftkv/';
const CLONE = pathToFileURL(path.join(__dirname, '../../../')).href;

/** Answers a request from the built site or the clone. Any other request fails, and with it the story. */
function serve(route) {
  const [url] = route.request().url().split('?');
  if (url.startsWith(CLONE)) return route.continue();
  const file = path.join(DIRECTORY, url.slice(SITE.length));
  const isInSite = url.startsWith(SITE) && fs.existsSync(file);
  return route.fulfill(isInSite ? { path: file } : { status: 404 });
}

async function adaptTheme(page, theme, isDesktop) {
  await page.locator(`html.${theme}`).waitFor();
  // mdBook decides only on load whether the sidebar fits.
  const hasSidebar = await page.locator('#mdbook-sidebar-toggle-anchor').isChecked();
  if (hasSidebar !== isDesktop) {
    await page.locator('#mdbook-sidebar-toggle').dispatchEvent('click');
  }
}

/** Checks accessibility and the width of the content: on a phone in dark, and on a desktop in light. */
async function checkView(page, name) {
  for (const [colorScheme, theme, width, height] of [
    ['dark', 'navy', 375, 740],
    ['light', 'light', 1280, 860],
  ]) {
    await page.emulateMedia({ colorScheme, reducedMotion: 'reduce' });
    await page.setViewportSize({ width, height });
    if (page.url().startsWith(SITE)) await adaptTheme(page, theme, width > height);
    await page.evaluate(axe.source);
    const { violations } = await page.evaluate(async () => {
      await Promise.allSettled(document.getAnimations().map((animation) => animation.finished));
      // The corner cell of a comparison table is empty on purpose.
      return axe.run('main', { preload: false, rules: { 'empty-table-header': { enabled: false } } });
    });
    if (process.env.SCREENSHOTS) {
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${colorScheme}.png` });
    }
    const findings = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
    assert.deepEqual(findings, [], `${name} in ${colorScheme}`);
    const fits = await page.locator('main').evaluate((main) => main.scrollWidth <= main.clientWidth);
    assert(fits, `${name} is wider than ${width} pixels`);
  }
}

/** Runs a story on the pages below `root`. Any error in the browser's console fails it. */
async function story(steps, root = SITE) {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim();
  const browser = await chromium.launch({ executablePath });
  try {
    const page = await browser.newPage({ permissions: ['clipboard-read', 'clipboard-write'] });
    page.setDefaultTimeout(60_000);
    await page.route('**', serve);
    const errors = [];
    page.on('pageerror', (error) => errors.push(error.stack));
    page.on('console', (message) => {
      if (message.type() === 'error') {
        errors.push(`${message.location().url}: ${message.text()}`);
      }
    });
    await steps({ page, open: (file) => page.goto(root + file), check: (name) => checkView(page, name) });
    assert.deepEqual(errors, []);
  } finally {
    await browser.close();
  }
}

module.exports = { CLONE, assert, story };
