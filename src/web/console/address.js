// The address of a screen, like `#topic/orders?partition=0&from=500`. It has everything that
// selects records, so that users can share it.

import { parseTime } from './input.js'

export function address() {
  const [, path, query] = location.hash.match(/^#?([^?]*)\??(.*)/)
  const [screen, ...names] = path.split('/').map(decodeURIComponent)
  return { screen, names, options: Object.fromEntries(new URLSearchParams(query)) }
}

// Returns the address of records. `options` are parameters of `GET /topics/NAME`.
export function recordsAt(topic, options) {
  const isSet = ([, value]) => value !== undefined && value !== ''
  const query = `${new URLSearchParams(Object.entries(options).filter(isSet))}`
  return `#topic/${encodeURIComponent(topic)}${query && `?${query}`}`
}

// Returns the address for a place like `orders/0@500` or `orders@2026-12-01T10:00:00Z`, and null
// for other text. Throws for a time that `parseTime` refuses.
export function placeOf(text) {
  const place = text.trim().match(/^([\w.-]+)(?:\/(\d+))?@(?:(\d+)|(\d{4}-\d\d-\d\d.*))$/)
  if (!place) return null
  const [, topic, partition, offset, time] = place
  if (offset) return recordsAt(topic, { partition, from: offset })
  return recordsAt(topic, { partition, from: parseTime(time).toJSON() })
}
