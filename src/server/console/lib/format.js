// Formats numbers, times and shell commands as text.

/** @typedef {string | number} Time RFC 3339, or seconds since the Unix epoch. */

const NUMBER = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });
const CLOCK = new Intl.DateTimeFormat('en', { timeStyle: 'medium', hourCycle: 'h23' });
const DATE = new Intl.DateTimeFormat('en', { dateStyle: 'medium', timeStyle: 'medium', hourCycle: 'h23' });
/** @type {Record<string, number>} */
const SECONDS = { d: 86_400, h: 3600, m: 60, s: 1 };

/** The `pattern` of an input field whose value `parseDuration` reads. */
export const DURATION_PATTERN = ' *[1-9][0-9]*[smh] *';

/** @param {number} number */
export const count = (number) => NUMBER.format(number);

/** @param {number} number @param {string} one */
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

/** @param {string} text */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {number} number */
export function bytes(number) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(number, 1)) / 10));
  return `${count(number / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** Formats a duration in the largest unit that is exact or fits twice, rounded down. @param {number} seconds */
export function duration(seconds) {
  const [unit, size] = Object.entries(SECONDS).find(([, size]) => seconds >= 2 * size || seconds === size) ?? ['s', 1];
  return `${Math.max(0, Math.floor(seconds / size))}${unit}`;
}

/** Formats a duration without rounding, as the command line accepts it. @param {number} seconds */
export function exactDuration(seconds) {
  const unit = ['h', 'm'].find((unit) => seconds % SECONDS[unit] === 0) ?? 's';
  return `${seconds / SECONDS[unit]}${unit}`;
}

/** Returns the seconds of a duration such as `90m`, or undefined for an empty text. @param {string} text */
export const parseDuration = (text) => (text ? parseInt(text, 10) * SECONDS[text.slice(-1)] : undefined);

/** @param {Time} time */
export const toDate = (time) => new Date(typeof time === 'number' ? time * 1000 : time);

/** @param {Time} time */
export const age = (time) => duration((Date.now() - toDate(time).getTime()) / 1000);

/** @param {Intl.DateTimeFormat} format @param {Time} time */
const formatTime = (format, time) => (Number.isNaN(toDate(time).getTime()) ? '' : format.format(toDate(time)));

/** @param {Time} time */
export const clock = (time) => formatTime(CLOCK, time);

/** @param {Time} time */
export const dateAndClock = (time) => formatTime(DATE, time);

/**
 * Joins and quotes words into a command that is safe to paste into a shell.
 * @param {...(string | number | false | null | undefined)} words
 */
export function shell(...words) {
  const given = words.filter((word) => word || word === 0).map(String);
  return given.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(' ');
}

/**
 * Returns the command-line flags for the options that have a value.
 * @param {Record<string, string | boolean | undefined>} options
 */
export function flags(options) {
  const given = Object.entries(options).filter(([, value]) => value);
  return given.flatMap(([name, value]) => (value === true ? [`--${name}`] : [`--${name}`, String(value)]));
}
