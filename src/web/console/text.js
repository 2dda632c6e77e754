// Numbers, times, sizes and commands as people read them.

// The API leaves out a number that is unknown, for example while a partition has no leader.
const UNKNOWN = '–'
const NAMES_MAX = 10

/** @param {number} [number] */
export const count = number =>
  number === undefined ? UNKNOWN : Math.round(number).toLocaleString('en')
export const short = new Intl.NumberFormat('en', { notation: 'compact' }).format
/** @type {(number: number, thing: string) => string} */
export const some = (number, thing) => `${count(number)} ${thing}${number === 1 ? '' : 's'}`
/** @type {(found: number, all: number) => string} */
export const countFound = (found, all) =>
  found === all ? count(all) : `${count(found)} of ${count(all)}`
/** @param {string[]} names */
export const someOf = names => names.slice(0, NAMES_MAX).join(', ')
  + (names.length > NAMES_MAX ? ` and ${count(names.length - NAMES_MAX)} more` : '')
/** @param {string} text */
export const capitalized = text => text.charAt(0).toUpperCase() + text.slice(1)
/** @type {<T>(items: T[], of: (item: T) => number) => number} */
export const sum = (items, of) => items.reduce((total, item) => total + of(item), 0)

/** @param {number} [number] */
export function rate(number) {
  if (number === undefined || number >= 10) return count(number)
  return number >= 0.05 ? number.toFixed(1) : '0'
}

/** @param {number} [number] */
export const perSecond = number => number === undefined ? UNKNOWN : `${rate(number)}/s`
/** @param {number} [bytes] */
export const bandwidth = bytes => bytes === undefined ? UNKNOWN : `${size(bytes)}/s`

/**
 * Counts the offsets from `from` to `to`, without those that the partition has skipped.
 * @type {(from: number, to: number, skips?: {start: number, end: number}[]) => number}
 */
export const between = (from, to, skips = []) => Math.max(0, to - from)
  - sum(skips, ({ start, end }) => Math.max(0, Math.min(end, to) - Math.max(start, from)))

// The characters that cannot be seen or copied, as in `is_unprintable` of the server.
const UNPRINTABLE = /[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu

/**
 * Returns a text as one word of a shell.
 * @param {string} text
 */
function quote(text) {
  if (/^[\w:./@+-]+$/.test(text)) return text
  /** @param {number} byte */
  const hex = byte => `\\x${byte.toString(16).padStart(2, '0')}`
  /** @param {string} character */
  const spell = character => `'$'${[...new TextEncoder().encode(character)].map(hex).join('')}''`
  // A shell would drop NUL, and so give the name of something else.
  return `'${text.replaceAll('\0', '\ufffd').replaceAll("'", "'\\''").replace(UNPRINTABLE, spell)}'`
}

/**
 * Returns a command for a shell. An option without a value is left out, and one with `true` is a
 * flag. A value that begins with a dash is joined to its option, or else follows `--`.
 * @type {(program: string, operands?: unknown[], options?: Record<string, unknown>) => string}
 */
export function shellCommand(program, operands = [], options = {}) {
  /** @param {unknown} value */
  const hasDash = value => `${value}`.startsWith('-')
  /** @param {[string, unknown]} option */
  const option = ([name, value]) =>
    value === true ? name : `${name}${hasDash(value) ? '=' : ' '}${quote(`${value}`)}`
  const given = Object.entries(options).filter(([, value]) => value).map(option)
  const words = operands.map(operand => quote(`${operand}`))
  const rest = operands.some(hasDash) ? [...given, '--', ...words] : [...words, ...given]
  return [program, ...rest].join(' ')
}

/** @param {number} [bytes] */
export function size(bytes) {
  if (bytes === undefined) return UNKNOWN
  const unit = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), 4)
  const number = bytes / 1000 ** unit
  return `${number.toFixed(unit > 0 && number < 10 ? 1 : 0)} ${['B', 'KB', 'MB', 'GB', 'TB'][unit]}`
}

/** @type {[string, number][]} */
const UNITS = [['d', 864e5], ['h', 36e5], ['min', 6e4], ['s', 1e3]]

/** @param {number} ms */
export function duration(ms) {
  const [unit, length] =
    UNITS.find(([unit, length]) => ms >= (unit === 's' ? 1 : 1.5) * length) ?? ['ms', 1]
  return `${Math.round(ms / length)} ${unit}`
}

/** @param {number | string} ms */
export const date = ms =>
  new Date(ms).toLocaleDateString('en-GB', { day: 'numeric', month: 'short', year: 'numeric' })

export const minute =
  new Intl.DateTimeFormat('en-GB', { hour: '2-digit', minute: '2-digit' }).format

/** @type {Intl.DateTimeFormatOptions} */
const CLOCK = { hour: '2-digit', minute: '2-digit', second: '2-digit', timeZoneName: 'short' }

/**
 * Returns a time in the zone of the browser, with its date if that is not today.
 * @type {(at: number | string, digits?: 1 | 2 | 3) => string}
 */
export function time(at, digits = undefined) {
  const text = new Date(at).toLocaleTimeString('en-GB',
    digits ? { ...CLOCK, fractionalSecondDigits: digits } : CLOCK)
  return new Date(at).toDateString() === new Date().toDateString() ? text : `${date(at)}, ${text}`
}

/**
 * Returns a time as the value of a field of the type `datetime-local`.
 * @param {number | string} at
 */
export function localTime(at) {
  const date = new Date(at)
  return new Date(date.getTime() - date.getTimezoneOffset() * 6e4).toISOString().slice(0, -1)
}

/**
 * Indents JSON, and returns other text as it is. Numbers keep their digits, which JavaScript would
 * round.
 * @param {string} text
 */
export function indent(text) {
  try { JSON.parse(text) } catch { return text }
  let depth = 0, out = '', isEmpty = false
  const line = () => '\n' + '  '.repeat(depth)
  for (const [part] of text.matchAll(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s"{}[\],:]+/g)) {
    const opens = part === '{' || part === '[', closes = part === '}' || part === ']'
    if (closes) depth--
    // A line begins after an opening bracket and before a closing one, but not between the two.
    if (isEmpty !== closes) out += line()
    if (opens) depth++
    out += part === ',' ? part + line() : part === ':' ? ': ' : part
    isEmpty = opens
  }
  // Short objects and lists stay in one line.
  return out.replace(/([{[])\n\s*([^{}[\]]{1,60}?)\n\s*([}\]])/g,
    (_, open, content, close) => `${open} ${content.replace(/\n\s*/g, ' ')} ${close}`)
}
