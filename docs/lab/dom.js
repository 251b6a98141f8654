// Creates HTML and SVG elements. Strings always become text, never markup.

/* exported h, termColor */
'use strict';

const SVG_TAGS = new Set(['svg', 'g', 'circle', 'line', 'path', 'rect', 'text']);

/** Creates an element from a selector like `p.note`. Children that are false are left out. */
function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) element[name] = value;
    else element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child !== false));
  return element;
}

const TERM_HUES = [20, 60, 212, 145, 38, 280, 178, 335, 85, 245];

/** Returns the style that gives a member or an entry the color of its term. */
function termColor(term) {
  return `--hue: ${TERM_HUES[term % TERM_HUES.length]}`;
}
