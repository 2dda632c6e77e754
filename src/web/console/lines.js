// Reads `GET /topics/NAME`, whose response has a JSON object in each line.

import { CallError, request, TIMEOUT_MS } from './calls.js'

/** @import { Message } from './calls.js' */

// A search can take any time, but the node reports its position every second.
const SILENCE_MS = TIMEOUT_MS

/** @type {(topic: string, parameters: Record<string, string> | string[][]) => string} */
export const topicPath = (topic, parameters) =>
  `/topics/${encodeURIComponent(topic)}?${new URLSearchParams(parameters)}`

/**
 * Yields the lines from a position on. Deleted records after the position are not an error.
 * @param {string} topic
 * @param {Record<string, string>} parameters
 * @param {string} position
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Message>}
 */
export async function* readLines(topic, parameters, position, signal) {
  const stop = new AbortController()
  // Only a read that resumes with this header skips deleted records.
  const headers = { 'last-event-id': position }
  const options = { headers, signal: AbortSignal.any([signal, stop.signal]) }
  const body = await request(topicPath(topic, parameters), options, ({ body }) => body)
  if (!body) return
  const reader = body.pipeThrough(new TextDecoderStream()).getReader()
  const receive = async () => {
    const timer = setTimeout(() => stop.abort(), SILENCE_MS)
    try {
      return (await reader.read()).value
    } catch {
      throw new CallError('no_response', 'The connection to this node was lost.')
    } finally {
      clearTimeout(timer)
    }
  }
  try {
    let incomplete = ''
    for (let text; (text = await receive()) !== undefined;) {
      const lines = text.split('\n')
      lines[0] = incomplete + lines[0]
      incomplete = lines.pop() ?? ''
      for (const line of lines.map(line => JSON.parse(line))) {
        if (line.failed) throw new CallError(line.failed.code, line.failed.message)
        yield line
      }
    }
  } finally {
    // The node would otherwise continue to search after the caller has found enough.
    stop.abort()
  }
}
