// Turns each experiment of docs/lab.md into a player for its recording. See
// docs/lab/README.md.

/* global drawDiagram -- diagram.js */
/* global h -- dom.js */
/* global describeChanges, describeMessages, describeSurroundings, describeTitle -- events.js */
/* global drawLegend, drawLogs -- logs.js */
/* global contentOf, findExperiments -- page.js */
/* global buildQuestion -- question.js */
/* global countdown, extent, loadSteps -- recording.js */
'use strict';

/** While playing, a step stays for this long, plus the time for its text and its countdown. */
const STEP_MILLIS = 2200;
const WORD_MILLIS = 220;
/** Each change of the election timers stays for this long, unless the countdown would exceed its limit. */
const TICK_MILLIS = 220;
const COUNTDOWN_MILLIS_MAX = 3000;
/** The preview pauses for this long between two steps. */
const PREVIEW_MILLIS = 900;

const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');
const players = [];

/** The diagram and the logs of a recording. */
class Stage {
  diagram = h('div.lab-diagram');
  logs = h('div.lab-logs', { role: 'group', 'aria-label': 'Logs', tabindex: 0 });

  constructor(steps) {
    this.extent = extent(steps);
  }

  /** Runs the timers of a wait, or lets messages fly, and then shows the effects. */
  async animate(step) {
    const states = countdown(step);
    const tickMillis = Math.min(TICK_MILLIS, COUNTDOWN_MILLIS_MAX / states.length);
    for (const state of step.kind === 'wait' ? states : []) {
      const drawing = this.draw(step, state);
      await new Promise((resolve) => setTimeout(resolve, tickMillis));
      // The reader may have gone to another step.
      if (!drawing.isConnected) return;
    }
    const drawing = this.draw(step, states.at(-1) ?? step.before);
    await Promise.allSettled(drawing.getAnimations({ subtree: true }).map((flight) => flight.finished));
    if (drawing.isConnected) this.draw(step, step.after);
  }

  /** Draws a state during a step or at its end, and returns the diagram. */
  draw(step, state) {
    const isInFlight = state !== step.after;
    const { memberCount, indexes } = this.extent;
    this.diagram.replaceChildren(drawDiagram({ state, step, memberCount, isInFlight }));
    this.logs.replaceChildren(drawLogs({ state, before: step.before, indexes }));
    return this.diagram.firstChild;
  }
}

/** Plays an experiment in a loop, without its text. It ends before the answer to the question. */
class Preview extends Stage {
  position = 0;
  isPlaying = !reducedMotion.matches;
  isOnScreen = false;

  constructor(steps) {
    super(steps);
    this.steps = steps.filter((step) => !step.answer);
    this.caption = h('div');
    this.toggle = h('button', { onclick: () => this.setPlaying(!this.isPlaying) });
    const bar = h('div.lab-caption', {}, this.caption, this.toggle);
    this.element = h('section.lab-player.lab-preview', { 'aria-label': 'An election' }, bar, this.diagram, this.logs);
    this.setPlaying(this.isPlaying);
    this.show();
    new IntersectionObserver((changes) => (this.isOnScreen = changes.at(-1).isIntersecting)).observe(this.element);
    this.loop();
  }

  setPlaying(isPlaying) {
    this.isPlaying = isPlaying;
    this.toggle.textContent = isPlaying ? 'Pause' : 'Play';
  }

  async show() {
    const step = this.steps[this.position];
    this.caption.replaceChildren(describeTitle(step));
    if (moves(step)) await this.animate(step);
    else this.draw(step, step.after);
  }

  async loop() {
    for (;;) {
      await new Promise((resolve) => setTimeout(resolve, PREVIEW_MILLIS));
      if (!this.isPlaying || !this.isOnScreen) continue;
      this.position = (this.position + 1) % this.steps.length;
      await this.show();
    }
  }
}

const moves = (step) => ['messages', 'wait'].includes(step.kind) && !reducedMotion.matches;

class Player extends Stage {
  position = 0;
  isAnswered = false;
  /** The timer for the next step, or null while paused. */
  timer = null;
  /** The step that a link has asked for, while the question locks it. */
  linkedPosition = null;

  constructor(experiment, steps) {
    super(steps);
    this.experiment = experiment;
    this.number = parseInt(experiment.name);
    // The question is a step of its own, in which nothing changes.
    this.questionPosition = steps.findIndex((step) => step.answer);
    // If the answer goes back in time, the question is about that earlier state.
    const answerStart = steps[this.questionPosition];
    const { after } = answerStart.kind === 'rewind' ? answerStart : steps[this.questionPosition - 1];
    this.steps = steps.toSpliced(this.questionPosition, 0, { kind: 'question', messages: [], before: after, after });
    this.question = buildQuestion(experiment, {
      onAnswer: () => this.unlockAnswer(),
      onContinue: () => this.advance(),
    });
    this.element = this.build();
    this.element.onfullscreenchange = () => this.updateControls();
    this.show(0);
    new IntersectionObserver((changes) => {
      if (!changes.at(-1).isIntersecting) this.pause();
    }).observe(this.element);
  }

  build() {
    const title = `experiment ${this.number}`;
    this.text = h('div.lab-text', { 'aria-live': 'polite' });
    return h(
      'section.lab-player',
      { 'aria-label': `Player for ${title}`, tabindex: -1 },
      this.buildControls(),
      h('div.lab-stage', {}, this.diagram, this.logs, drawLegend()),
      this.text,
    );
  }

  buildControls() {
    this.restart = h('button', { 'aria-keyshortcuts': 'Home', onclick: () => this.seek(0) }, 'Restart');
    this.back = h('button', { 'aria-keyshortcuts': 'ArrowLeft', onclick: () => this.seek(this.position - 1) }, 'Back');
    this.next = h('button.lab-primary', { 'aria-keyshortcuts': 'ArrowRight' }, 'Next');
    this.next.onclick = () => this.advance();
    this.play = h('button', { 'aria-keyshortcuts': 'P', onclick: () => this.togglePlaying() });
    this.slider = h('input', { type: 'range', min: 1, max: this.steps.length, 'aria-label': 'Step' });
    this.slider.oninput = () => this.seek(this.slider.valueAsNumber - 1);
    this.counter = h('a.lab-counter', { title: 'Link to this step' });
    this.counter.onclick = (event) => {
      event.preventDefault();
      this.updateAddress();
    };
    this.present = h('button.lab-present', { 'aria-keyshortcuts': 'F', onclick: () => this.togglePresenting() });
    this.present.hidden = !document.fullscreenEnabled;
    const controls = [this.restart, this.play, this.present, this.slider, this.counter, this.back, this.next];
    return h('div.lab-controls', {}, controls);
  }

  /** The last step that the reader may see. */
  get limit() {
    return this.isAnswered ? this.steps.length - 1 : this.questionPosition;
  }

  get isPresenting() {
    return document.fullscreenElement === this.element;
  }

  togglePresenting() {
    this.next.focus({ preventScroll: true });
    if (this.isPresenting) document.exitFullscreen();
    else if (document.fullscreenEnabled) this.element.requestFullscreen();
  }

  /** Shows the step that a link names, or the question if that locks the step. */
  openLink(stepNumber) {
    if (history.state?.isAnswered) this.unlockAnswer();
    const position = this.steps[stepNumber - 1] ? stepNumber - 1 : 0;
    this.pause();
    this.show(Math.min(position, this.limit));
    if (position > this.limit) {
      this.linkedPosition = position;
      this.text.prepend(h('p.lab-note', {}, `Answer this question to continue to step ${stepNumber}.`));
    } else {
      this.updateAddress();
    }
    this.element.scrollIntoView();
    this.element.focus({ preventScroll: true });
  }

  /** The state of a history entry survives a reload, but does not travel with a shared link. */
  updateAddress() {
    history.replaceState({ isAnswered: this.isAnswered }, '', this.counter.href);
  }

  unlockAnswer() {
    this.isAnswered = true;
    this.experiment.answer.hidden = false;
    this.updateControls();
  }

  onKey(event) {
    const actions = {
      ArrowLeft: () => this.seek(this.position - 1),
      ArrowRight: () => this.advance(),
      Home: () => this.seek(0),
      End: () => this.seek(this.limit),
      p: () => this.togglePlaying(),
      f: () => this.togglePresenting(),
    };
    if (this.isPresenting) {
      Object.assign(actions, { PageUp: actions.ArrowLeft, PageDown: actions.ArrowRight, Escape: actions.f });
    }
    const action = actions[event.key];
    if (!action || event.altKey || event.ctrlKey || event.metaKey) return;
    // mdBook would turn the page on an arrow key.
    event.stopPropagation();
    const scrollsLogs = event.target === this.logs && this.logs.scrollWidth > this.logs.clientWidth;
    if (scrollsLogs) return;
    event.preventDefault();
    action();
  }

  /** Goes to the next step. A presenter's remote cannot pick a choice, so it reveals the right one. */
  advance() {
    if (this.isPresenting && !this.isAnswered && this.position === this.questionPosition) {
      const right = this.experiment.choices.findIndex((choice) => choice.isRight);
      this.question.querySelectorAll('.lab-choice')[right].click();
    } else {
      this.seek(this.linkedPosition ?? this.position + 1);
    }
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
    const countdownMillis = this.steps[position].kind === 'wait' ? COUNTDOWN_MILLIS_MAX : 0;
    const millis = STEP_MILLIS + WORD_MILLIS * words.length + countdownMillis;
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
    this.updateAddress();
  }

  show(position) {
    const step = this.steps[position];
    const isAnimated = position === this.position + 1 && moves(step);
    this.position = position;
    this.linkedPosition = null;
    this.updateControls();
    this.showText(step);
    if (isAnimated) this.animate(step);
    else this.draw(step, step.after);
  }

  updateControls() {
    this.slider.value = this.position + 1;
    this.counter.textContent = `${this.position + 1} / ${this.steps.length}`;
    this.counter.href = `#experiment-${this.number}-step-${this.position + 1}`;
    this.present.textContent = this.isPresenting ? 'Exit' : 'Present';
    this.play.textContent = this.timer === null ? 'Play' : 'Pause';
    // With `disabled`, a button would lose the keyboard focus.
    for (const button of [this.restart, this.back]) button.ariaDisabled = this.position === 0;
    this.play.ariaDisabled = this.position === this.limit;
    this.next.ariaDisabled = this.position === (this.isPresenting ? this.steps.length - 1 : this.limit);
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
}

/** Puts a player in the place of an experiment's text, which stays available below it. */
function install(experiment) {
  const { name, introduction, body, answer } = experiment;
  try {
    const player = new Player(experiment, loadSteps(name));
    const summary = h('summary', {}, 'Read this experiment as text, with its terminal output');
    answer.hidden = true;
    introduction.after(player.element, h('details.lab-transcript', {}, summary, body, answer));
    players.push(player);
  } catch (error) {
    introduction.after(h('p', { role: 'alert' }, `The player cannot start (${error.message}). The text follows.`));
    reportError(error);
  }
}

function followLink() {
  const [, experiment, step] = location.hash.match(/^#experiment-(\d+)-step-(.*)/) ?? [];
  players.find(({ number }) => number === Number(experiment))?.openLink(Number(step));
}

/** Gives a key to the player that fills the screen, or else to the one with the focus. */
function routeKey(event) {
  const target = document.fullscreenElement ?? event.target;
  players.find(({ element }) => element.contains(target))?.onKey(event);
}

addEventListener('keydown', routeKey, { capture: true });
addEventListener('hashchange', followLink);
// All other scripts have run by then.
addEventListener('DOMContentLoaded', () => {
  findExperiments().forEach(install);
  if (players.length > 0) {
    document.querySelector('main h1').after(new Preview(loadSteps(players[0].experiment.name)).element);
  }
  // The players have moved the heading that a link has asked for.
  document.querySelector(':target')?.scrollIntoView();
  followLink();
});
