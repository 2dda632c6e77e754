// The address of a screen, like `#topic/orders?partition=0&from=500`. It has everything that
// selects records, so that users can share it.

import { parseTime } from './input.js'

/** @param {string} part */
function decode(part) {
  try {
    return decodeURIComponent(part)
  } catch {
    // Somebody has typed a percent sign.
    return part
  }
}

export function address() {
  const [, path = '', query] = location.hash.match(/^#?([^?]*)\??(.*)/) ?? []
  const [screen = '', ...names] = path.split('/').map(decode)
  return { screen, names, options: Object.fromEntries(new URLSearchParams(query)) }
}

/** @param {...(string | number)} path */
export const addressOf = (...path) => `#${path.map(encodeURIComponent).join('/')}`

/**
 * Returns the address of records. `options` are parameters of `GET /topics/NAME`.
 * @type {(topic: string, options: Record<string, any>) => string}
 */
export function recordsAt(topic, options) {
  const set = Object.entries(options).filter(([, value]) => value !== undefined && value !== '')
  const query = `${new URLSearchParams(set)}`
  return addressOf('topic', topic) + (query && `?${query}`)
}

/**
 * Returns the address for a place like `orders/0@500` or `orders@2026-12-01T10:00:00Z`, and null
 * for other text. Throws for a time that `parseTime` refuses.
 * @param {string} text
 */
export function placeOf(text) {
  const place = text.trim().match(/^([\w.-]+)(?:\/(\d+))?@(?:(\d+)|(\d{4}-\d\d-\d\d.*))$/)
  if (!place) return null
  const [, topic = '', partition, offset, time = ''] = place
  if (offset) return recordsAt(topic, { partition, from: offset })
  return recordsAt(topic, { partition, from: parseTime(time).toJSON() })
}
