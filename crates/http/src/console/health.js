// Displays the member's verdict on the cluster, and the findings of its integrity checks.

import { h, withCode } from './dom.js';
import { sentence } from './format.js';

/** Returns a sentence about an integrity finding. Its member may have been removed since. */
export function describeFinding({ member, detail }, members) {
  const name = members.find(({ id }) => id === member)?.name ?? `member ${member}`;
  return sentence(`the integrity check of ${name} failed: ${detail}`);
}

/** Returns `{level, summary, advice, problems}` for the health card. The most urgent problem comes first. */
export function describeVerdict({ summary, problems, slow_parts: slowParts }) {
  const levels = { critical: 'error', warning: 'warning' };
  const level = problems.length === 0 ? 'ok' : levels[problems[0].severity];
  const advice = slowParts && `Requests may be slow: ${slowParts}.`;
  return { level, summary, advice, problems: problems.map(describeProblem) };
}

function describeProblem({ name, cause, action, link }) {
  return h(
    'div.problem',
    {},
    h('p', {}, h('strong', { title: link }, name), ' ', withCode(sentence(cause))),
    h('p.muted', {}, withCode(sentence(action))),
  );
}
