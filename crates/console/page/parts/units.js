// Formats numbers, sizes and times for people.

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat('en', { maximumSignificantDigits: 3 });

/** A number with separators: `12,345`. Small fractions keep three digits. */
export const count = (number) => {
  const value = Number(number ?? 0);
  return Math.abs(value) < 100 ? short.format(value) : whole.format(value);
};

/** A rate per second, with at most one decimal. */
export const rate = (number) =>
  number > 0 && number < 0.1 ? '< 0.1' : count(Math.round(number * 10) / 10);

/** `1 key`, `2 keys`. */
export const some = (number, noun, nouns = `${noun}s`) =>
  `${count(number)} ${Number(number ?? 0) === 1 ? noun : nouns}`;

/** A size in bytes: `12 B`, `1.5 MiB`. */
export function size(bytes) {
  let value = Number(bytes ?? 0);
  if (value < 1024) return `${value} B`;
  for (const unit of ['KiB', 'MiB', 'GiB']) {
    value /= 1024;
    if (value < 1000) return `${short.format(value)} ${unit}`;
  }
  return `${short.format(value / 1024)} TiB`;
}

/** A short time in microseconds: `850 µs`, `12 ms`. */
export function micros(time) {
  const value = Number(time ?? 0);
  if (value < 1000) return `${whole.format(value)} µs`;
  if (value < 1e6) return `${short.format(value / 1000)} ms`;
  return `${short.format(value / 1e6)} s`;
}

/**
 * A span of time in milliseconds, with at most two units: `45 s`, `3 min`, `2 h 5 min`, `9 d 4 h`.
 */
export function span(milliseconds) {
  const seconds = Math.max(0, Math.round(Number(milliseconds) / 1000));
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(seconds / unit));
  if (days) return days < 10 && hours % 24 ? `${days} d ${hours % 24} h` : `${count(days)} d`;
  if (hours) return minutes % 60 ? `${hours} h ${minutes % 60} min` : `${hours} h`;
  return minutes ? `${minutes} min` : `${seconds} s`;
}

/** A lease's id as `etcdctl` prints it. */
export const leaseId = (id) => BigInt.asUintN(64, BigInt(id ?? 0)).toString(16);

/** Sorts members or nodes by name: `n2` comes before `n10`. */
export const byName = (rows) =>
  rows.toSorted((a, b) => (a.name ?? '').localeCompare(b.name ?? '', 'en', { numeric: true }));

/** The exact time, for example as the title of a span of time. */
export const moment = (milliseconds) =>
  new Date(Number(milliseconds))
    .toISOString()
    .replace('T', ' ')
    .replace(/\.\d+Z$/, ' UTC');
