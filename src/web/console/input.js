// Reads the times, amounts and tokens that people type, by the rules of the command line.

/**
 * @typedef {object} Amount
 * @property {string} example
 * @property {Record<string, number>} units For display, in the order in which they are preferred.
 * @property {[RegExp, number][]} spellings The units that users can type, in lowercase.
 * @property {[RegExp, string]} ambiguous The units with two meanings, and the advice for them.
 */

/** @type {Amount} */
export const TIME = {
  example: '12h or 7d',
  units: { d: 864e5, h: 36e5, min: 6e4, s: 1e3, ms: 1 },
  spellings: [
    [/^(ms|msec|millis)$/, 1], [/^(s|secs?|seconds?)$/, 1e3], [/^(m|mins?|minutes?)$/, 6e4],
    [/^(h|hrs?|hours?)$/, 36e5], [/^(d|days?)$/, 864e5], [/^(w|wks?|weeks?)$/, 6048e5],
    [/^months?$/, 2630016e3], [/^(y|yrs?|years?)$/, 315576e5],
  ],
  ambiguous: [/^M$/, 'The unit M is ambiguous: write min for minutes, or months.'],
}
/** @type {Amount} */
export const SIZE = {
  example: '512MiB or 10GB',
  units: {
    TiB: 2 ** 40, TB: 1e12, GiB: 2 ** 30, GB: 1e9, MiB: 2 ** 20, MB: 1e6, KiB: 1024, KB: 1e3, B: 1,
  },
  spellings: [
    [/^b$/, 1], [/^kb?$/, 1e3], [/^mb?$/, 1e6], [/^gb?$/, 1e9], [/^tb?$/, 1e12],
    [/^kib?$/, 2 ** 10], [/^mib?$/, 2 ** 20], [/^gib?$/, 2 ** 30], [/^tib?$/, 2 ** 40],
  ],
  ambiguous: [/^[A-Z]i?b$/, 'A unit like Mb is ambiguous: write MB or MiB for bytes.'],
}

// Returns the number for a text like `7d`, `1h 30min` or `1.5GB`, and NaN for an invalid text.
// Throws if a unit has two meanings.
/** @type {(text: string, amount: Amount) => number} */
export function parseAmount(text, { spellings, ambiguous: [ambiguous, advice] }) {
  if (/^\d+$/.test(text)) return Number(text)
  if (!/^(\d+(\.\d+)? *[a-z]+ *)+$/i.test(text)) return NaN
  let total = 0
  for (const [, number, unit = ''] of text.matchAll(/([\d.]+) *([a-z]+)/gi)) {
    if (ambiguous.test(unit)) throw new Error(advice)
    total += Number(number)
      * (spellings.find(([form]) => form.test(unit.toLowerCase()))?.[1] ?? NaN)
  }
  return Math.round(total)
}

// Returns the Date for a text like `2026-12-01 10:00`, which is in the zone of the browser unless
// it names one. Throws if the text does not identify exactly one time.
/** @param {string} text */
export function parseTime(text) {
  const form = /^(\d{4}-\d\d-\d\d)(?:[T ]([\d:.]+) ?(Z|UTC|[+-]\d\d:?\d\d)?)?$/
  const [, day = '', clock, zone] = text.trim().toUpperCase().match(form) ?? []
  const date = new Date(`${day}T${clock ?? '00:00'}${zone?.replace('UTC', 'Z') ?? ''}`)
  // JavaScript would read February 30 as a day in March.
  if (!date.toJSON() || !new Date(day).toJSON().startsWith(day)) {
    throw new Error('Use a date or a time like 2026-12-01 10:00.')
  }
  if (zone || !clock) return date
  const shown = Date.parse(`${day}T${clock}Z`)
  /** @param {number} ms */
  const offsetAt = ms => new Date(ms).getTimezoneOffset() * 6e4
  const offsets = new Set([offsetAt(shown - 864e5), offsetAt(shown + 864e5)])
  const fitting = [...offsets].filter(offset => offsetAt(shown + offset) === offset)
  if (fitting.length === 1) return date
  throw new Error(`This time ${fitting.length > 0 ? 'is ambiguous' : 'does not exist'} in your `
    + 'time zone, because daylight saving time changes the clocks then. Choose another time.')
}

// Returns a token without what is often pasted with it: space, quotes, and the word Bearer.
// Throws if the rest cannot be a token.
/** @param {string} text */
export function parseToken(text) {
  const token = text.replace(/^[\s"'‘’“”„]+|[\s"'‘’“”]+$/g, '').replace(/^Bearer +/i, '')
  if (/[^!-~]/.test(token)) {
    throw new Error('This is no token, because it contains a space or a special character.')
  }
  return token
}

// Returns the names in a text like `orders, payments`.
export const namesIn = (text = '') => text.split(/[\s,]+/).filter(Boolean)

// Runs `action`, and shows its error at a field until the user leaves or changes the field.
/** @type {(field: HTMLInputElement, action: () => void) => void} */
export function reportAt(field, action) {
  try {
    action()
  } catch (error) {
    field.setCustomValidity(error instanceof Error ? error.message : String(error))
    field.reportValidity()
    for (const event of ['input', 'blur']) {
      field.addEventListener(event, () => { field.setCustomValidity('') }, { once: true })
    }
  }
}
