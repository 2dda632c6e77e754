// Calls of the HTTP API. Each has a time limit, and fails only with a `CallError`, unless its
// caller aborts it.

/**
 * A message of `proto/quipu/v1` in JSON.
 * @typedef {Record<string, any>} Message
 */

// The time that a node has for a call, unless the caller chooses another one.
export const TIMEOUT_MS = 10_000
// The page waits this much longer, because the node's own error says what it has waited for.
const GRACE_MS = 2000
const TEMPORARY = ['unavailable', 'deadline_exceeded', 'resource_exhausted', 'no_response']
const UNCERTAIN = ['unavailable', 'deadline_exceeded', 'no_response', 'internal', 'unknown']

export class CallError extends Error {
  /**
   * @param {string} code That of the API, such as `not_found`, or else `no_response`.
   * @param {string} message
   * @param {string} reason The `ErrorReason` of error.proto without its prefix, if there is one.
   */
  constructor(code, message, reason = '') {
    super(message)
    this.code = code
    this.reason = reason
  }
}

/** @type {(error: unknown, ...codes: string[]) => boolean} */
export const hasCode = (error, ...codes) => error instanceof CallError && codes.includes(error.code)

/** @type {(error: unknown) => string} */
export const messageOf = error => error instanceof Error ? error.message : String(error)

/**
 * Returns true if a later attempt can succeed.
 * @param {unknown} error
 */
export const isTemporary = error => hasCode(error, ...TEMPORARY)

/**
 * Returns true if a change may have been made despite its error.
 * @param {unknown} error
 */
export const isUncertain = error => hasCode(error, ...UNCERTAIN)

/** @param {Response} response */
async function errorOf(response) {
  const { code, message, details = [] } = await response.json().catch(() => ({}))
  if (!code) {
    // A proxy has answered in place of the node.
    const text = `The response has the status ${response.status} ${response.statusText}`
    const known = { 401: 'unauthenticated', 403: 'permission_denied' }[response.status]
    return new CallError(known ?? (response.status >= 500 ? 'unavailable' : 'unknown'), text.trim())
  }
  const detail = details.find((/** @type {Message} */ { debug }) => debug?.reason)
  return new CallError(code, message, detail?.debug.reason.replace('ERROR_REASON_', ''))
}

/** @param {Record<string, string>} headers */
function withLogin(headers) {
  // An operator may look at a standby, although applications must not read from it.
  const all = new Headers({ 'quipu-read-standby': 'on', ...headers })
  try {
    if (localStorage.token) all.set('authorization', `Bearer ${localStorage.token}`)
  } catch {
    throw new CallError('unauthenticated', 'The token contains characters that no token has.')
  }
  return all
}

/**
 * Sends a request with the user's token, and returns what `read` makes of a successful response.
 * The time limit ends when `read` returns, so a stream is read afterwards, under `signal` alone.
 * @template T
 * @param {string} path
 * @param {{method?: string, headers?: Record<string, string>, body?: BodyInit,
 *   signal?: AbortSignal, timeoutMs?: number}} options
 * @param {(response: Response) => T | Promise<T>} read
 * @returns {Promise<T>}
 */
export async function request(path, options, read) {
  const { headers = {}, signal, timeoutMs = TIMEOUT_MS, ...rest } = options
  const limit = new AbortController()
  const timer = setTimeout(() => limit.abort(), timeoutMs + GRACE_MS)
  try {
    const response = await fetch(path, {
      ...rest,
      headers: withLogin(headers),
      signal: signal ? AbortSignal.any([signal, limit.signal]) : limit.signal,
    })
    if (!response.ok) throw await errorOf(response)
    return await read(response)
  } catch (error) {
    if (error instanceof CallError || signal?.aborted) throw error
    throw new CallError('no_response', 'This node does not answer.')
  } finally {
    clearTimeout(timer)
  }
}

/**
 * Makes a unary call: `call('TopicService/DescribeTopic', { name: 'orders' })`.
 * @param {string} method
 * @param {Message} message
 * @param {{signal?: AbortSignal, timeoutMs?: number}} options
 * @returns {Promise<Message>}
 */
export function call(method, message = {}, { signal, timeoutMs = TIMEOUT_MS } = {}) {
  const headers = { 'content-type': 'application/json', 'connect-timeout-ms': `${timeoutMs}` }
  const options = { method: 'POST', headers, body: JSON.stringify(message), signal, timeoutMs }
  return request(`/quipu.v1.${method}`, options, response => response.json())
}

/**
 * Makes a call for each page of a list, and returns the items of all pages in the lists of the
 * first response.
 * @type {typeof call}
 */
export async function callPages(method, message = {}, options = {}) {
  const response = await call(method, message, options)
  for (let token = response.next_page_token; token;) {
    const page = await call(method, { ...message, page_token: token }, options)
    for (const [name, value] of Object.entries(page)) {
      if (Array.isArray(value)) response[name].push(...value)
    }
    token = page.next_page_token
  }
  return response
}
