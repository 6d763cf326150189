// Compares two texts line by line, with the algorithm of Myers ("An O(ND) Difference Algorithm and
// Its Variations", 1986).

/** If more lines differ, the diff shows all of them as removed and added. This bounds the time. */
const DIFFERENCES_MAX = 1500;

/** Returns `[{ sign, text }]`. The sign is a space, `-` or `+`. */
export function diff(before, after) {
  const [a, b] = [before, after].map((text) => (text === '' ? [] : text.split('\n')));
  let start = 0;
  while (start < a.length && start < b.length && a[start] === b[start]) start += 1;
  let end = 0;
  const rest = Math.min(a.length, b.length) - start;
  while (end < rest && a[a.length - 1 - end] === b[b.length - 1 - end]) end += 1;
  const same = (lines) => lines.map((text) => ({ sign: ' ', text }));
  return [
    ...same(a.slice(0, start)),
    ...middle(a.slice(start, a.length - end), b.slice(start, b.length - end)),
    ...same(a.slice(a.length - end)),
  ];
}

function middle(a, b) {
  const removed = (text) => ({ sign: '-', text });
  const added = (text) => ({ sign: '+', text });
  const trace = a.length && b.length ? search(a, b) : null;
  if (!trace) return [...a.map(removed), ...b.map(added)];
  const lines = [];
  let [x, y] = [a.length, b.length];
  for (let steps = trace.length - 1; steps >= 0; steps -= 1) {
    const reach = (diagonal) => trace[steps][diagonal + steps + 1];
    const isAddition = goesDown(reach, x - y, steps);
    const previous = isAddition ? x - y + 1 : x - y - 1;
    const fromX = steps ? reach(previous) : 0;
    const fromY = steps ? fromX - previous : 0;
    while (x > fromX && y > fromY) {
      x -= 1;
      y -= 1;
      lines.push({ sign: ' ', text: a[x] });
    }
    if (steps) lines.push(isAddition ? added(b[fromY]) : removed(a[fromX]));
    [x, y] = [fromX, fromY];
  }
  return lines.reverse();
}

const goesDown = (reach, diagonal, steps) =>
  diagonal === -steps || (diagonal !== steps && reach(diagonal - 1) < reach(diagonal + 1));

/**
 * For each number of steps, the farthest positions that fewer steps reach, from diagonal
 * `-steps - 1` to `steps + 1`. Returns `null` if too many lines differ.
 */
function search(a, b) {
  const limit = Math.min(a.length + b.length, DIFFERENCES_MAX);
  const positions = new Int32Array(2 * limit + 3);
  const reach = (diagonal) => positions[diagonal + limit + 1];
  const trace = [];
  for (let steps = 0; steps <= limit; steps += 1) {
    trace.push(positions.slice(limit - steps, limit + steps + 3));
    for (let diagonal = -steps; diagonal <= steps; diagonal += 2) {
      let x = goesDown(reach, diagonal, steps) ? reach(diagonal + 1) : reach(diagonal - 1) + 1;
      while (x < a.length && x - diagonal < b.length && a[x] === b[x - diagonal]) x += 1;
      positions[diagonal + limit + 1] = x;
      if (x >= a.length && x - diagonal >= b.length) return trace;
    }
  }
  return null;
}
