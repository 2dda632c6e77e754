// Positions, which have an offset for each partition, and ranges of offsets.

/**
 * @typedef {{start: number, end: number}} Range The offsets from `start` to before `end`.
 * @typedef {{offsets: Map<number, number>, topicId: string}} Position
 */

/**
 * Parses a text like `0:42,1:7@TOPIC_ID`. Returns null for any other text.
 * @param {string} text
 * @returns {Position | null}
 */
export function parsePosition(text) {
  const match = text.match(/^(\d+:\d+(?:,\d+:\d+)*)(?:@([\da-f-]{36}))?(?:\.[\w.-]+)?$/)
  if (!match) return null
  const [, pairs = '', topicId = ''] = match
  const offsets = new Map()
  for (const pair of pairs.split(',')) {
    const [partition, offset] = pair.split(':')
    offsets.set(Number(partition), Number(offset))
  }
  return { offsets, topicId }
}

/** @param {Position} position */
export function positionText({ offsets, topicId }) {
  const pairs = [...offsets].sort(([a], [b]) => a - b).map(pair => pair.join(':'))
  return `${pairs.join(',')}@${topicId}`
}

/** @type {(offset: number, range: Range) => number} */
export const clamp = (offset, { start, end }) => Math.min(Math.max(offset, start), end)

/** @type {(offset: number, range: Range) => boolean} */
export const isIn = (offset, { start, end }) => start <= offset && offset < end

/**
 * Goes back by `count` offsets. Those that the partition has skipped after a loss do not count.
 * @type {(offset: number, count: number, skips: Range[]) => number}
 */
export function rewind(offset, count, skips) {
  let start = offset - count
  for (const skip of skips.toReversed()) {
    if (skip.start < offset && skip.end > start) start -= Math.min(skip.end, offset) - skip.start
  }
  return start
}
