// Calls of the HTTP API.

// An operator may look at a standby, although applications must not read from it.
const headers = () => ({
  'quipu-read-standby': 'on',
  ...localStorage.token && { authorization: `Bearer ${localStorage.token}` },
})

// Returns the response, or throws its error. The error has the code of the API, for example
// `not_found`.
async function check(response) {
  if (response.ok) return response
  const { code = `status ${response.status}`, message = response.statusText } =
    await response.json().catch(() => ({}))
  throw Object.assign(new Error(message), { code })
}

// Makes a unary call: `call('TopicService/DescribeTopic', { name: 'orders' })`.
export async function call(method, request = {}) {
  const response = await fetch(`/quipu.v1.${method}`, {
    method: 'POST',
    headers: { 'content-type': 'application/json', ...headers() },
    body: JSON.stringify(request),
  })
  return (await check(response)).json()
}

// Makes a call for each page of a list, and returns the items of all pages in the lists of the
// first response.
export async function callPages(method, request = {}) {
  const response = await call(method, request)
  for (let token = response.next_page_token; token;) {
    const page = await call(method, { ...request, page_token: token })
    for (const [name, value] of Object.entries(page)) {
      if (Array.isArray(value)) response[name].push(...value)
    }
    token = page.next_page_token
  }
  return response
}

const topicPath = (topic, parameters) =>
  `/topics/${encodeURIComponent(topic)}?${new URLSearchParams(parameters)}`

// Stores a record. `parameters` is a list of pairs, because headers can be repeated.
export async function produce(topic, parameters, value) {
  const response = await fetch(topicPath(topic, parameters),
    { method: 'POST', headers: headers(), body: value })
  return (await check(response)).json()
}

// Reads the lines of a topic: records, and the positions to continue at. Yields lists of lines that
// arrive together.
export async function* readLines(topic, parameters, signal, moreHeaders = {}) {
  const options = { headers: { ...headers(), ...moreHeaders }, signal }
  const response = await check(await fetch(topicPath(topic, parameters), options))
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  for (let incomplete = ''; ;) {
    const { value, done } = await reader.read()
    if (done) return
    const lines = (incomplete + value).split('\n')
    incomplete = lines.pop()
    yield lines.map(line => JSON.parse(line))
  }
}
