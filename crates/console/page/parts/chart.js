// Draws how values change over time. Each line has its own pattern, and the legend shows the values
// as text, so the chart is readable without colours.

import { el, svg } from './dom.js';
import { span } from './units.js';

const WIDTH = 600;
const HEIGHT = 140;
/** A longer gap between two points interrupts the lines: the member did not run. */
const GAP_MS = 5_000;
/** A chart shows the last five minutes. Soon after the start of a member, it shows less. */
const SPAN_MIN_MS = 60_000;
const SPAN_MAX_MS = 5 * 60_000;

/** The next number whose half is also round. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 1.2, 1.6, 2, 3, 4, 6, 8, 10].find((step) => step * power >= value) * power;
}

/**
 * Creates a chart. Each of the `lines` has a `name`, and `value(point)` returns its value. `format`
 * writes a value as text. `least` is the smallest height of the scale.
 *
 * Returns the `element`, and `show(points)`, which draws points with a `time`.
 */
export function chart({ title, lines, format, least }) {
  const paths = lines.map((_, at) => svg('path', { class: `line line-${at}` }));
  const cursor = svg('line', { class: 'cursor', y1: 0, y2: HEIGHT });
  const grid = [0, 0.5, 1].map((share) =>
    svg('line', { class: 'grid', x1: 0, x2: WIDTH, y1: HEIGHT * share, y2: HEIGHT * share }),
  );
  const picture = svg(
    'svg',
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    grid,
    paths,
    cursor,
  );
  const values = lines.map(() => el('strong'));
  const legend = lines.map(({ name }, at) =>
    el(
      'li',
      null,
      svg(
        'svg',
        { viewBox: '0 0 24 6', 'aria-hidden': 'true' },
        svg('line', { class: `line line-${at}`, x1: 0, x2: 24, y1: 3, y2: 3 }),
      ),
      `${name} `,
      values[at],
    ),
  );
  const [top, half, start, moment] = [el('span'), el('span'), el('span'), el('span')];
  const plot = el('div', { class: 'plot', tabindex: 0, role: 'img' }, picture, top, half);
  const element = el(
    'figure',
    { class: 'panel chart' },
    el('figcaption', null, el('h3', null, title), el('ul', null, legend)),
    plot,
    el('div', { class: 'times' }, start, moment),
  );

  let shown = [];
  let chosen = null;
  let now = 0;
  let width = SPAN_MAX_MS;
  const x = (point) => WIDTH * (1 - (now - point.time) / width);
  const describe = () => {
    const point = chosen ?? shown.at(-1);
    lines.forEach(({ value }, at) => {
      values[at].textContent = point ? format(value(point)) : '–';
    });
    const ago = point ? Math.round((now - point.time) / 1000) : 0;
    moment.textContent = chosen && ago ? `${ago} s ago` : 'now';
    cursor.setAttribute('visibility', chosen ? 'visible' : 'hidden');
    if (chosen) for (const end of ['x1', 'x2']) cursor.setAttribute(end, x(chosen));
    const texts = lines.map(({ name }, at) => `${name} ${values[at].textContent}`);
    plot.ariaLabel = `${title}, ${moment.textContent}: ${texts.join(', ')}`;
  };
  const choose = (point) => {
    chosen = point ?? null;
    describe();
  };
  plot.addEventListener('pointermove', (event) => {
    const box = picture.getBoundingClientRect();
    const time = now - width * (1 - (event.clientX - box.left) / box.width);
    const distance = (point) => Math.abs(point.time - time);
    choose(shown.reduce((a, b) => (distance(b) < distance(a) ? b : a), shown[0]));
  });
  for (const end of ['pointerleave', 'blur']) plot.addEventListener(end, () => choose(null));
  plot.addEventListener('keydown', (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step || !shown.length) return;
    event.preventDefault();
    const at = chosen ? shown.indexOf(chosen) : shown.length - 1;
    choose(shown[Math.max(0, Math.min(shown.length - 1, at + step))]);
  });

  const show = (points) => {
    now = points.at(-1)?.time ?? 0;
    width = Math.max(SPAN_MIN_MS, Math.min(SPAN_MAX_MS, now - (points[0]?.time ?? 0)));
    start.textContent = `${span(width)} ago`;
    shown = points.filter((point) => point.time >= now - width);
    const highest = Math.max(
      least,
      ...shown.flatMap((point) => lines.map(({ value }) => value(point))),
    );
    const scale = ceiling(highest);
    top.textContent = format(scale);
    half.textContent = format(scale / 2);
    lines.forEach(({ value }, at) => {
      const path = shown.map((point, index) => {
        const isBroken = index === 0 || point.time - shown[index - 1].time > GAP_MS;
        const y = HEIGHT * (1 - value(point) / scale);
        return `${isBroken ? 'M' : 'L'}${x(point).toFixed(1)} ${y.toFixed(1)}`;
      });
      paths[at].setAttribute('d', path.join(''));
    });
    if (chosen && !shown.includes(chosen)) chosen = null;
    describe();
  };
  show([]);
  return { element, show };
}
