// Ten tabs follow the changes at once, although the browser has only six connections to the member.

const { members, request, story } = require('./browser');

story(async ({ page }) => {
  const tabs = [];
  while (tabs.length < 10) {
    const tab = await page.context().newPage();
    tab.setDefaultTimeout(60_000);
    await tab.goto(`${members[0]}/#/changes`);
    await tab.getByText('live', { exact: true }).waitFor();
    tabs.push(tab);
  }
  await request('PUT', '/v1/kv/news', 'for every tab');
  for (const tab of tabs) {
    await tab.getByText('1 new change').waitFor();
    await tab.getByText('for every tab').waitFor();
  }
});
