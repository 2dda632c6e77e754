// What the tests of records and dead letters share.

const assert = require('node:assert/strict')
const { setTimeout: sleep } = require('node:timers/promises')
const { isDeepStrictEqual } = require('node:util')
const { TIMEOUT_MS, call } = require('./browser.js')

const base64 = data => data === undefined ? undefined : Buffer.from(data).toString('base64')

// Stores records in one batch. Their keys and values are texts, buffers or absent. Without a
// partition, the key decides.
const store = (topic, partition, records) => call('LogService/Produce', {
  topic,
  partition,
  batch: { records: records.map(({ key, value, headers = {}, event_time_ms }) => ({
    key: base64(key),
    value: base64(value),
    headers: Object.entries(headers).map(([name, value]) => ({ name, value: base64(value) })),
    event_time_ms,
  })) },
})

// Waits until the clock has advanced, so that the next batch has a later append time.
async function nextMillisecond() {
  for (const now = Date.now(); Date.now() <= now + 1;) await sleep(1)
}

// Returns the texts of some columns for each row of the last table, joined by `@`.
const column = (page, ...names) => page.evaluate(names => {
  const table = [...document.querySelectorAll('main table')].at(-1)
  const heads = [...table?.querySelectorAll('th') ?? []].map(head => head.textContent)
  return [...table?.querySelectorAll('tbody tr') ?? []]
    .filter(row => row.cells.length === heads.length)
    .map(row => names.map(name => row.cells[heads.indexOf(name)]?.textContent).join('@'))
}, names)

// Makes the page ask the node at once, as it does when its tab is shown or hidden.
const hurry = page => page.evaluate(() => dispatchEvent(new Event('visibilitychange')))

async function setHidden(page, isHidden) {
  await page.evaluate(value => {
    Object.defineProperty(document, 'hidden', { value, configurable: true })
  }, isHidden)
  await hurry(page)
}

// Loads the page again as another user. The present page makes no call with the new token.
async function signIn(page, token) {
  await page.addInitScript(token => { localStorage.token = token }, token)
  await page.reload()
}

// Returns a list that receives the URL of each call that lacks a permission.
function refusalsOf(page) {
  const refused = []
  page.on('response', response => response.status() === 403 && refused.push(response.url()))
  return refused
}

// Waits until `read` returns the expected value, or a text that matches it.
async function eventually(page, read, expected) {
  const isText = expected instanceof RegExp
  for (let n = 1, end = Date.now() + TIMEOUT_MS; ; n++) {
    const found = await read()
    if (isText ? expected.test(found) : isDeepStrictEqual(found, expected)) return
    if (Date.now() > end) return (isText ? assert.match : assert.deepEqual)(found, expected)
    if (n % 6 === 0) await hurry(page)
    await sleep(30)
  }
}

const showsValues = (page, values) => eventually(page, () => column(page, 'Value'), values)
const says = (page, pattern) => eventually(page, () => page.locator('main').innerText(), pattern)

// Waits until a page of records is complete.
const loaded = page => says(page, /^(All |No )?[\d,]* ?(matching )?records?\b.*\.$/m)

// Follows a link to another page of records. Returns false if there is no such link.
async function turn(page, name) {
  const link = page.getByRole('link', { name, exact: true })
  if (await link.count() === 0) return false
  const href = await link.getAttribute('href')
  await link.click()
  await page.locator(`main[data-key="${href}"]`).waitFor()
  await loaded(page)
  return true
}

// Returns columns of this page and of all that a link leads to.
async function walk(page, link, ...columns) {
  const rows = []
  await loaded(page)
  do rows.push(...await column(page, ...columns))
  while (await turn(page, link))
  return rows
}

module.exports = {
  column, eventually, hurry, loaded, nextMillisecond, refusalsOf, says, setHidden, showsValues,
  signIn, store, turn, walk,
}
