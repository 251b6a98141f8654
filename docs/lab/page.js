// Finds the experiments in the rendered docs/lab.md. docs/lab/README.md describes its
// conventions.

/* exported findExperiments, contentOf */
'use strict';

const SCRIPT_LINK = 'a[href*="tests/simulation/lab/"]';

/** Returns the text of each experiment. It does not change the page. */
function findExperiments() {
  return Array.from(document.querySelectorAll(`main > p > ${SCRIPT_LINK}`), readExperiment);
}

function readExperiment(link) {
  const [, name] = link.href.match(/\/simulation\/lab\/(\w+)\.txt/);
  const introduction = link.parentElement;
  const body = [];
  let node = introduction.nextSibling;
  while (node.nodeName !== 'DETAILS') {
    body.push(node);
    node = node.nextSibling;
  }
  const answer = node;
  const choiceList = answer.previousElementSibling;
  const question = choiceList.previousElementSibling;
  const narrative = body.slice(0, body.indexOf(question));
  return {
    name,
    introduction,
    body,
    answer,
    question,
    choices: readChoices(choiceList, answer.querySelector('ul')),
    passages: [...readPassages(narrative), ...readPassages(answer.childNodes)],
  };
}

/** Returns the paragraphs from each comment such as `<!-- step 4: PreVote -->` up to the next output. */
function readPassages(nodes) {
  const passages = [];
  let current = null;
  for (const node of nodes) {
    const mark = node instanceof Comment && node.data.match(/^ step (\d+):/);
    if (mark) {
      current = { number: Number(mark[1]), paragraphs: [] };
      passages.push(current);
    } else if (node.nodeName === 'PRE') {
      current = null;
    } else if (node.nodeName === 'P') {
      current?.paragraphs.push(node);
    }
  }
  return passages;
}

function readChoices(choiceList, feedbackList) {
  return Array.from(choiceList.children, (label, position) => {
    const feedback = feedbackList.children[position];
    return { label, feedback, isRight: /^\w is right\./.test(feedback.textContent) };
  });
}

/** Returns a copy of an element's content. */
function contentOf(element) {
  return [...element.cloneNode(true).childNodes];
}
