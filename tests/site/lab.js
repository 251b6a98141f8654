// A student plays all eight experiments, answers their questions, and tries each control.

const fs = require('node:fs');
const path = require('node:path');
const { assert, story } = require('./browser.js');

const SCRIPTS = path.join(__dirname, '../simulation/lab');

const button = (player, name) => player.getByRole('button', { name, exact: true });
const stepNumber = async (player) => parseInt(await player.locator('.lab-counter').textContent());

/** Returns the tables that a script has printed, from the column `firstIndex` on. */
function printedTables(name, firstIndex) {
  const script = fs.readFileSync(path.join(SCRIPTS, name), 'utf8');
  return Array.from(script.matchAll(/^member +role.* index +(\d+).*\n((?: .*\|.*\n)+)/gm), ([, first, rows]) =>
    rows
      .trimEnd()
      .split('\n')
      .map((row) => {
        const [state, log] = row.split('|').map((half) => half.trim().split(/ +/));
        return [...state, ...log.slice(firstIndex - first)].join(' ');
      })
      .join('\n'),
  );
}

/** Runs in the browser. Presses Next while it is enabled, and returns each step in the form of such a table. */
function stepThrough(player) {
  const texts = (element, selector) => Array.from(element.querySelectorAll(selector), (found) => found.textContent);
  const readMember = (member, position) => {
    const [id, role, votes = ''] = texts(member, 'text');
    const [term = '-', vote = '-'] = votes.match(/\d+/g) ?? [];
    const row = player.querySelector('tbody').rows[position];
    return [id, role, term, vote, ...texts(row, '.lab-commit, .lab-entry b')].join(' ');
  };
  const next = player.querySelector('.lab-controls .lab-primary');
  const tables = [];
  for (;;) {
    tables.push(Array.from(player.querySelectorAll('.lab-member'), readMember).join('\n'));
    if (next.ariaDisabled === 'true') return tables;
    next.click();
  }
}

async function answerQuestion(player) {
  const question = await stepNumber(player);
  const answerText = player.locator('+ .lab-transcript details');
  await button(player, 'Next').press('End');
  assert.equal(await stepNumber(player), question, 'the result needs an answer');
  assert(await answerText.evaluate((details) => details.hidden));

  for (const choice of await player.locator('.lab-choice').all()) {
    await choice.click();
    const [letter] = await choice.textContent();
    assert.match(await player.locator('.lab-feedback').textContent(), new RegExp(`^${letter} is (right|wrong)`));
  }
  assert.equal(await player.locator('.lab-choice[data-tone=yes]').count(), 1);
  assert(await answerText.evaluate((details) => !details.hidden));
  await button(player, 'See what happens').click();
  assert.equal(await stepNumber(player), question + 1);
}

/** A script's tables come from status requests, so they check both the observer and the player. */
async function playExperiment(player, name) {
  const shown = await player.evaluate(stepThrough);
  const questionLogs = await player.locator('.lab-logs').textContent();
  await answerQuestion(player);
  if (await player.getByText('Back in time').isVisible()) {
    const rewoundLogs = await player.locator('.lab-logs').textContent();
    assert.equal(rewoundLogs, questionLogs, 'the question shows the logs that it asks about');
  }
  shown.push(...(await player.evaluate(stepThrough)));

  const firstIndex = Number(await player.locator('thead th').nth(2).textContent());
  const printed = printedTables(name, firstIndex);
  assert(printed.length > 0, `${name} prints no table`);
  for (const table of printed) {
    assert(shown.includes(table), `no step of ${name} shows\n${table}`);
  }
}

async function useKeyboard(page, player) {
  await button(player, 'Restart').click();
  const start = await player.innerHTML();
  await page.keyboard.press('ArrowRight');
  await page.keyboard.press('ArrowRight');
  await player.getByText('The leader sends the entry to both followers.').waitFor();
  await player.getByText('prevLog 6@2, entries [7@2]').waitFor();
  await player.getByText('put x 1 at 1 is waiting').waitFor();
  assert.equal(await player.getByText('x=1').count(), 3);
  await page.keyboard.press('ArrowLeft');
  assert.equal(await player.getByText('x=1').count(), 1);
  await button(player, 'Back').click();
  assert.equal(await player.innerHTML(), start);
}

/** An entry appears at the followers only when its messages have arrived. */
async function watchMessages(page, player) {
  const send = async () => {
    await player.getByRole('slider').fill('2');
    return player.evaluate((element) => {
      element.querySelector('.lab-controls .lab-primary').click();
      const flights = element.querySelector('svg').getAnimations({ subtree: true }).length;
      return { flights, copies: element.querySelectorAll('[title="7@2: x = 1"]').length };
    });
  };
  await page.emulateMedia({ reducedMotion: 'no-preference' });
  assert.deepEqual(await send(), { flights: 2, copies: 1 });
  await player.getByText('x=1').nth(2).waitFor();
  await page.emulateMedia({ reducedMotion: 'reduce' });
  assert.deepEqual(await send(), { flights: 0, copies: 3 });
}

async function playAndPause(page, player) {
  await page.clock.install();
  await button(player, 'Play').click();
  await button(player, 'Pause').click();
  const paused = await stepNumber(player);
  await page.clock.runFor('05:00');
  assert.equal(await stepNumber(player), paused);
  await page.keyboard.press('p');
  await page.clock.runFor('05:00');
  assert(await player.getByText('Question:').isVisible(), 'playing stops at the question');
}

async function usePhone(page, player) {
  await page.setViewportSize({ width: 375, height: 740 });
  await page.reload();
  await player.getByRole('slider').fill('8');
  const diagram = await player.locator('.lab-diagram').boundingBox();
  const caption = await player.locator('.lab-prose').boundingBox();
  const controls = await player.locator('.lab-controls').boundingBox();
  const captionEnd = caption.y + caption.height;
  assert(captionEnd <= controls.y, 'the caption is above the controls');
  assert(captionEnd - diagram.y + controls.height <= 740, 'the step fits on the screen');
}

story(async ({ page, open, check }) => {
  const player = (number) => page.locator(`[aria-label="Player for experiment ${number}"]`);
  await page.emulateMedia({ reducedMotion: 'reduce' });
  await open('docs/lab.html');
  for (const name of fs.readdirSync(SCRIPTS)) {
    await playExperiment(player(parseInt(name)), name);
  }
  await useKeyboard(page, player(3));
  await watchMessages(page, player(3));

  // One view has a question, lost messages and the logs of figure 7.
  await player(1).getByRole('slider').fill('12');
  await player(4).getByRole('slider').fill('4');
  await player(4).getByText('1 → 2, 3 AppendEntries (lost)').waitFor();
  assert.equal(await player(4).locator('.lab-cut').count(), 2);
  await player(5).getByRole('slider').fill('7');
  await check('lab');

  await usePhone(page, player(5));
  await playAndPause(page, player(1));
});
