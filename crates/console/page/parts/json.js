// Formats JSON without changing its tokens. `JSON.stringify(JSON.parse(text))` would round large
// numbers and drop repeated names.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
const INDENT = '  ';

/** Why a text is not valid JSON, or `null` if it is valid. */
export function mistake(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Formats valid JSON with one value in each line. */
export function format(text) {
  const parts = [];
  let line = '\n';
  let previous = '';
  for (const [token] of text.matchAll(TOKEN)) {
    const closes = token === '}' || token === ']';
    const opened = previous === '{' || previous === '[';
    if (opened && !closes) {
      line += INDENT;
      parts.push(line);
    } else if (closes && !opened) {
      line = line.slice(0, -INDENT.length);
      parts.push(line);
    } else if (previous === ',') {
      parts.push(line);
    }
    parts.push(token === ':' ? ': ' : token);
    previous = token;
  }
  return parts.join('');
}
