// A student plays all eight experiments, answers their questions, and tries each control.

const fs = require('node:fs');
const path = require('node:path');
const axe = require('axe-core');
const { assert, story } = require('./browser.js');

const SCRIPTS = path.join(__dirname, '../../simulation/lab');
const PROJECTORS = [
  { width: 1024, height: 768 },
  { width: 1280, height: 720 },
];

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
  await player.getByText('writes x = 1 at member 1 and waits').waitFor();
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
  await button(player, 'Restart').press('Home');
  await button(player, 'Play').click();
  await button(player, 'Pause').click();
  const paused = await stepNumber(player);
  await page.clock.runFor('05:00');
  assert.equal(await stepNumber(player), paused);
  await page.keyboard.press('p');
  await page.clock.runFor('05:00');
  assert(await player.getByText('Question:').isVisible(), 'playing stops at the question');
}

async function usePhone(page, open, player) {
  await page.setViewportSize({ width: 375, height: 740 });
  await open('docs/lab.html');
  await player.getByRole('slider').fill('8');
  const diagram = await player.locator('.lab-diagram').boundingBox();
  const caption = await player.locator('.lab-prose').boundingBox();
  const controls = await player.locator('.lab-controls').boundingBox();
  const captionEnd = caption.y + caption.height;
  assert(captionEnd <= controls.y, 'the caption is above the controls');
  assert(captionEnd - diagram.y + controls.height <= 740, 'the step fits on the screen');
}

/** Runs in the browser. Returns the text of each step, and the elements whose content does not fit. */
function inspectSteps(player) {
  const slider = player.querySelector('input');
  const overflows = (box) => box.scrollHeight > box.clientHeight || box.scrollWidth > box.clientWidth;
  return Array.from({ length: slider.max }, (_, position) => {
    slider.value = position + 1;
    slider.dispatchEvent(new Event('input'));
    const text = player.querySelector('.lab-text');
    const clipped = [player, text, player.querySelector('.lab-logs')].filter(overflows);
    return { text: text.textContent, clipped: clipped.map((box) => box.className) };
  });
}

function assertNoCommands(steps) {
  for (const { text } of steps) {
    assert.doesNotMatch(text, /script|padded|hold-|wait-for|[&|>]|\b(kill|campaign|run) \d|\b(put|get) x/);
  }
}

async function present(player) {
  await button(player, 'Present').press('Enter');
  await button(player, 'Exit').waitFor();
}

async function stopPresenting(page, player) {
  await page.keyboard.press('Escape');
  await button(player, 'Present').waitFor();
}

async function fitProjector(page, player) {
  const size = page.viewportSize();
  await present(player);
  assert.deepEqual(await player.boundingBox(), { x: 0, y: 0, ...size });
  const steps = await player.evaluate(inspectSteps);
  assertNoCommands(steps);
  assert.deepEqual(steps.filter(({ clipped }) => clipped.length > 0), [], `at a width of ${size.width}`);
  const fontSize = await player.locator('.lab-prose').evaluate((prose) => getComputedStyle(prose).fontSize);
  assert(parseFloat(fontSize) >= size.height / 32, `a caption of ${fontSize} is too small`);
  await stopPresenting(page, player);
}

/** A lecturer gets past the question with the two keys of a remote, wherever the focus is. */
async function useRemote(page, player) {
  await player.getByRole('slider').fill('14');
  await present(player);
  await button(player, 'Next').blur();
  const visited = [];
  for (const key of ['ArrowLeft', 'ArrowRight', 'PageDown', 'PageDown', 'PageDown', 'PageUp']) {
    await page.keyboard.press(key);
    visited.push(await stepNumber(player));
  }
  assert.deepEqual(visited, [13, 14, 15, 15, 16, 15]);
  assert(await player.getByText('B is right. Its own vote is no majority').isVisible());
  await page.evaluate(axe.source);
  const { violations } = await player.evaluate((element) => axe.run(element, { preload: false }));
  assert.deepEqual(violations, []);
  await stopPresenting(page, player);
}

async function followLinks(page, open, player) {
  const follow = async (step, expected) => {
    await open(`docs/lab.html#experiment-4-step-${step}`);
    await player.getByRole('link', { name: `${expected} / 27`, exact: true }).waitFor();
  };
  for (const invalid of ['0', '99', 'x']) {
    await follow(8, 8);
    await follow(invalid, 1);
  }
  await follow(22, 17);
  await player.locator('.lab-choice').first().click();
  await button(player, 'See what happens').click();
  assert.equal(await stepNumber(player), 22, 'an answer leads to the linked step');
  await page.keyboard.press('ArrowRight');
  await page.reload();
  await player.and(page.locator(':focus')).waitFor();
  assert.equal(await stepNumber(player), 23, 'a reload keeps the step and the answer');
  const { y } = await player.boundingBox();
  assert(y >= 0 && y < 200, `the player is at ${y} pixels`);
}

/** Each arc has the remaining ticks and the timeout of a follower. */
async function watchTimers(page, player) {
  const arcs = () =>
    player.locator('.lab-arc').evaluateAll((all) => all.map((arc) => arc.getAttribute('stroke-dasharray')));
  const slider = player.getByRole('slider');
  await slider.fill('4');
  assert.deepEqual(await arcs(), ['11 14', '16 19']);
  await slider.fill('5');
  assert.deepEqual(await arcs(), ['14 14', '19 19'], 'a heartbeat resets the timers');
  await slider.fill('6');
  await page.emulateMedia({ reducedMotion: 'no-preference' });
  await slider.fill('7');
  await page.clock.runFor(1400);
  assert.deepEqual(await arcs(), ['7 14', '12 19'], 'the timers run down');
  await page.clock.runFor(2000);
  assert.deepEqual(await arcs(), ['0 14', '5 19'], 'the shorter one expires');
  assert.deepEqual(await player.locator('.lab-timer').allTextContents(), ['timeout', '']);
  await page.emulateMedia({ reducedMotion: 'reduce' });
}

story(async ({ page, open, check }) => {
  const player = (number) => page.locator(`[aria-label="Player for experiment ${number}"]`);
  await page.emulateMedia({ reducedMotion: 'reduce' });
  await open('docs/lab.html');
  await useRemote(page, player(1));
  // Links come early, because Chromium ignores changes of the address after 200 in ten seconds.
  await followLinks(page, open, player(4));

  await open('docs/lab.html');
  for (const name of fs.readdirSync(SCRIPTS)) {
    await playExperiment(player(parseInt(name)), name);
  }
  for (const size of PROJECTORS) {
    await page.setViewportSize(size);
    for (const each of await page.locator('.lab-player:not(.lab-preview)').all()) await fitProjector(page, each);
  }
  // This screen has the same shape as the last one, so the largest experiment is enough.
  await page.setViewportSize({ width: 1920, height: 1080 });
  await fitProjector(page, player(5));
  await page.setViewportSize(PROJECTORS[1]);
  await useKeyboard(page, player(3));
  await watchMessages(page, player(3));

  // One view has a question, lost messages and the logs of figure 7.
  await player(1).getByRole('slider').fill('15');
  await player(4).getByRole('slider').fill('4');
  await player(4).getByText('1 → 2, 3 AppendEntries (lost)').waitFor();
  assert.equal(await player(4).locator('.lab-cut').count(), 2);
  await player(5).getByRole('slider').fill('7');
  await check('lab');

  await usePhone(page, open, player(5));

  await page.clock.install({ time: 0 });
  await page.clock.pauseAt(3_600_000);
  await watchTimers(page, player(1));
  await playAndPause(page, player(1));
});
