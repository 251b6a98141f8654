// A new user copies the first command, searches, navigates, and follows links to source files.

const { assert, story } = require('./browser.js');

// Each query, and a page that must be among its first three results.
const SEARCHES = [
  ['--quota-bytes', 'docs/configuration.html'],
  ['restore', 'docs/recovery.html'],
  ['enable TLS', 'docs/security.html'],
  ['distributed lock', 'docs/http-api.html'],
  ['MULTI', 'docs/redis.html'],
  ['raftkv_requests_total', 'docs/monitoring.html'],
  ['belongs to another cluster', 'docs/configuration.html'],
];

async function search(page, query) {
  await page.getByRole('searchbox').fill(query);
  await page.getByText(` for '${query}'`).waitFor();
  const links = page.locator('#mdbook-searchresults a');
  return links.evaluateAll((all) => all.map((link) => link.getAttribute('href').split('?')[0]));
}

story(async ({ page, open, check }) => {
  // The sidebar also lists the headings of the open page.
  const pages = page.locator('#mdbook-sidebar a:not([href*="#"])');
  const navigate = (name) => page.getByRole('link', { name, exact: true }).and(pages).first().click();

  await open('index.html');
  await check('home');
  await page.locator('pre', { hasText: 'cargo run' }).first().getByRole('button', { name: 'Copy' }).click();
  const copied = await page.evaluate(() => navigator.clipboard.readText());
  assert.equal(copied.trim(), 'cargo run');

  await page.keyboard.press('/');
  for (const [query, expected] of SEARCHES) {
    const results = await search(page, query);
    const best = results.slice(0, 3);
    assert(best.includes(expected), `${query} finds ${best}`);
    assert(!best.some((result) => result.includes('design/')), `${query} finds ${best}`);
  }

  await navigate('Limits');
  await page.waitForURL('**/docs/limits.html');
  await check('tables');

  await navigate('Architecture');
  await page.waitForURL('**/ARCHITECTURE.html');
  await check('code');
  assert.equal(await page.locator('.play-button').count(), 0);
  await page.locator('a[href*="crates/log/src/state_machine.rs"]').first().click();
  await page.getByText('pub trait StateMachine').waitFor();

  await open('docs/kubernetes.html');
  await page.locator('a[href$="deploy/helm/raftkv.html"]').first().click();
  await page.getByRole('link', { name: 'Chart.yaml' }).click();
  await page.getByText('name: raftkv').waitFor();
});
