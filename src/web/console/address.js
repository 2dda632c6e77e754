// The address of a screen, like `#topic/orders?partition=0&from=500`. It has everything that
// selects records, so that users can share it.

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
// for other text. A time without a zone is in the zone of the browser.
export function placeOf(text) {
  const place = text.trim().match(/^([\w.-]+)(?:\/(\d+))?@(?:(\d+)|(\d{4}-\d\d-\d\d.*))$/)
  if (!place) return null
  const [, topic, partition, offset, time] = place
  if (offset) return recordsAt(topic, { partition, from: offset })
  // JavaScript would read a date alone as UTC.
  const from = new Date(time.length === 10 ? `${time}T00:00` : time).toJSON()
  return from && recordsAt(topic, { partition, from })
}
