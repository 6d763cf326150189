// Creates elements. Strings always become text, never markup: keys and values can contain anything.

const SVG = 'http://www.w3.org/2000/svg';

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (name.startsWith('--')) element.style.setProperty(name, value);
    else element.setAttribute(name, value === true ? '' : value);
  }
  const isShown = (child) => child !== null && child !== undefined && child !== false;
  element.append(...children.flat(Infinity).filter(isShown));
  return element;
}

/**
 * Creates an HTML element. `onclick` and similar attributes are functions. Attributes that begin
 * with two hyphens are variables of the style sheet.
 */
export const el = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);

/** Creates an SVG element. */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS(SVG, tag), attributes, children);

/**
 * A button that cannot be pressed again while its action runs. A held key and a double click press
 * it only once, because the first press can change what the button does.
 */
export function button(label, action, attributes) {
  const element = el('button', { type: 'button', ...attributes }, label);
  element.addEventListener('keydown', (event) => {
    if (event.repeat && event.key === 'Enter') event.preventDefault();
  });
  element.addEventListener('click', async (event) => {
    if (element.ariaDisabled === 'true' || event.detail > 1) return;
    element.ariaDisabled = 'true';
    try {
      await action(event);
    } finally {
      element.ariaDisabled = null;
    }
  });
  return element;
}
