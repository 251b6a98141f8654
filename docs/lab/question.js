// Asks the question of an experiment, and gives feedback on the reader's choice.

/* global h -- dom.js */
/* global contentOf -- page.js */
/* exported buildQuestion */
'use strict';

/** Builds the question. It calls `onAnswer` after each choice, and `onContinue` to show the result. */
function buildQuestion({ question, choices }, { onAnswer, onContinue }) {
  const feedback = h('div.lab-feedback');
  const proceed = h('button.lab-primary', { onclick: onContinue }, 'See what happens');
  const buttons = choices.map((choice) => {
    const button = h('button.lab-choice', {}, contentOf(choice.label));
    button.onclick = () => {
      button.dataset.tone = choice.isRight ? 'yes' : 'no';
      feedback.replaceChildren(h('p', {}, contentOf(choice.feedback)), proceed);
      onAnswer();
    };
    return button;
  });
  return h('fieldset.lab-question', {}, h('legend', {}, contentOf(question)), buttons, feedback);
}
