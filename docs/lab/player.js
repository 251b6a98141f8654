// Turns each experiment of docs/lab.md into a player for its recording. See docs/design/lab.md.

import { drawDiagram } from './diagram.js';
import { h } from './dom.js';
import { describeChanges, describeMessages, describeSurroundings, describeTitle } from './events.js';
import { drawLegend, drawLogs } from './logs.js';
import { contentOf, findExperiments } from './page.js';
import { buildQuestion } from './question.js';
import { extent, loadSteps } from './recording.js';

/** While playing, a step stays for this long, plus the time to read its text. */
const STEP_MILLIS = 2200;
const WORD_MILLIS = 220;

const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');

class Player {
  position = 0;
  isAnswered = false;
  /** The timer for the next step, or null while paused. */
  timer = null;

  constructor(experiment, steps) {
    this.experiment = experiment;
    this.extent = extent(steps);
    // The question is a step of its own, in which nothing changes.
    this.questionPosition = steps.findIndex((step) => step.answer);
    // If the answer goes back in time, the question is about that earlier state.
    const answerStart = steps[this.questionPosition];
    const { after } = answerStart.kind === 'rewind' ? answerStart : steps[this.questionPosition - 1];
    this.steps = steps.toSpliced(this.questionPosition, 0, { kind: 'question', messages: [], before: after, after });
    this.question = buildQuestion(experiment, {
      onAnswer: () => this.unlockAnswer(),
      onContinue: () => this.seek(this.position + 1),
    });
    this.element = this.build();
    this.show(0);
    new IntersectionObserver((changes) => {
      if (!changes.at(-1).isIntersecting) this.pause();
    }).observe(this.element);
  }

  build() {
    const title = `experiment ${parseInt(this.experiment.name)}`;
    this.diagram = h('div.lab-diagram');
    this.logs = h('div.lab-logs', { role: 'group', 'aria-label': 'Logs', tabindex: 0 });
    this.text = h('div.lab-text', { 'aria-live': 'polite' });
    return h(
      'section.lab-player',
      { 'aria-label': `Player for ${title}`, tabindex: -1, onkeydown: (event) => this.onKey(event) },
      this.buildControls(),
      h('div.lab-stage', {}, this.diagram, this.logs, drawLegend()),
      this.text,
    );
  }

  buildControls() {
    this.restart = h('button', { 'aria-keyshortcuts': 'Home', onclick: () => this.seek(0) }, 'Restart');
    this.back = h('button', { 'aria-keyshortcuts': 'ArrowLeft', onclick: () => this.seek(this.position - 1) }, 'Back');
    this.next = h('button.lab-primary', { 'aria-keyshortcuts': 'ArrowRight' }, 'Next');
    this.next.onclick = () => this.seek(this.position + 1);
    this.play = h('button', { 'aria-keyshortcuts': 'P', onclick: () => this.togglePlaying() });
    this.slider = h('input', { type: 'range', min: 1, max: this.steps.length, 'aria-label': 'Step' });
    this.slider.oninput = () => this.seek(this.slider.valueAsNumber - 1);
    this.counter = h('span.lab-counter');
    return h('div.lab-controls', {}, this.restart, this.play, this.slider, this.counter, this.back, this.next);
  }

  /** The last step that the reader may see. */
  get limit() {
    return this.isAnswered ? this.steps.length - 1 : this.questionPosition;
  }

  unlockAnswer() {
    this.isAnswered = true;
    this.experiment.answer.hidden = false;
    this.updateControls();
  }

  onKey(event) {
    const actions = {
      ArrowLeft: () => this.seek(this.position - 1),
      ArrowRight: () => this.seek(this.position + 1),
      Home: () => this.seek(0),
      End: () => this.seek(this.limit),
      p: () => this.togglePlaying(),
    };
    const action = actions[event.key];
    if (!action || event.altKey || event.ctrlKey || event.metaKey) return;
    // mdBook would turn the page on an arrow key.
    event.stopPropagation();
    const scrollsLogs = event.target === this.logs && this.logs.scrollWidth > this.logs.clientWidth;
    if (scrollsLogs) return;
    event.preventDefault();
    action();
  }

  /** Pauses, and goes as close to a step as the reader may. */
  seek(wanted) {
    this.pause();
    const position = Math.max(0, Math.min(wanted, this.limit));
    if (position !== this.position) this.goTo(position);
  }

  togglePlaying() {
    if (this.timer !== null) this.pause();
    else if (this.position < this.limit) this.playNext();
  }

  playNext() {
    const position = this.position + 1;
    const passage = this.experiment.passages.find(({ number }) => number === this.steps[position].number);
    const words = passage?.paragraphs.flatMap((paragraph) => paragraph.textContent.split(/\s+/)) ?? [];
    const millis = STEP_MILLIS + WORD_MILLIS * words.length;
    this.timer = position < this.limit ? setTimeout(() => this.playNext(), millis) : null;
    this.goTo(position);
  }

  pause() {
    clearTimeout(this.timer);
    this.timer = null;
    this.updateControls();
  }

  /** Shows a step, and scrolls to its text, which on a phone is below the diagram. */
  goTo(position) {
    const wasQuestion = this.position === this.questionPosition;
    this.show(position);
    if (wasQuestion) this.diagram.scrollIntoView({ block: 'nearest' });
    this.text.querySelector('.lab-question, .lab-prose').scrollIntoView({ block: 'nearest' });
  }

  show(position) {
    const step = this.steps[position];
    const isAnimated = position === this.position + 1 && step.messages.length > 0 && !reducedMotion.matches;
    this.position = position;
    this.updateControls();
    this.showText(step);
    if (isAnimated) this.fly(step);
    else this.draw(step, { isInFlight: false });
  }

  updateControls() {
    this.slider.value = this.position + 1;
    this.counter.textContent = `${this.position + 1} / ${this.steps.length}`;
    this.play.textContent = this.timer === null ? 'Play' : 'Pause';
    // With `disabled`, a button would lose the keyboard focus.
    for (const button of [this.restart, this.back]) button.ariaDisabled = this.position === 0;
    for (const button of [this.play, this.next]) button.ariaDisabled = this.position === this.limit;
  }

  showText(step) {
    if (this.text.contains(document.activeElement)) this.next.focus({ preventScroll: true });
    if (step.kind === 'question') {
      this.text.replaceChildren(this.question);
      return;
    }
    const passage = this.experiment.passages.find(({ number }) => number === step.number);
    const paragraphs = passage.paragraphs.map((paragraph) => h('p', {}, contentOf(paragraph)));
    const prose = h('div.lab-prose', {}, paragraphs);
    const lists = [describeMessages(step), describeChanges(step), describeSurroundings(step.after)];
    this.text.replaceChildren(describeTitle(step), prose, ...lists);
  }

  /** Animates the messages of a step, and then shows their effects. */
  async fly(step) {
    this.draw(step, { isInFlight: true });
    const drawing = this.diagram.firstChild;
    await Promise.allSettled(drawing.getAnimations({ subtree: true }).map((flight) => flight.finished));
    // The reader may have gone to another step.
    if (drawing.isConnected) this.draw(step, { isInFlight: false });
  }

  draw(step, { isInFlight }) {
    const state = isInFlight ? step.before : step.after;
    const { memberCount, indexes } = this.extent;
    this.diagram.replaceChildren(drawDiagram({ state, step, memberCount, isInFlight }));
    this.logs.replaceChildren(drawLogs({ state, before: step.before, indexes }));
  }
}

/** Puts a player in the place of an experiment's text, which stays available below it. */
async function install(experiment) {
  const { name, introduction, body, answer } = experiment;
  try {
    const player = new Player(experiment, await loadSteps(name));
    const summary = h('summary', {}, 'Read this experiment as text, with its terminal output');
    answer.hidden = true;
    introduction.after(player.element, h('details.lab-transcript', {}, summary, body, answer));
  } catch (error) {
    introduction.after(h('p', { role: 'alert' }, `The player cannot start (${error.message}). The text follows.`));
    reportError(error);
  }
}

await Promise.all(findExperiments().map(install));
// The players have moved the heading that a link has asked for.
document.querySelector(':target')?.scrollIntoView();
