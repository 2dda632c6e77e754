// Another website tries to read and to change a node, in a browser that has the console open. Fails
// if anything succeeds.
//
// The website has three addresses: one of its own, one that differs from that of the node only in
// its port, and a name that points to the node itself. All reach this machine.

const assert = require('node:assert/strict')
const http = require('node:http')
const { chromium } = require('playwright-core')

const { NODES: NODE, TOKEN } = process.env
const OWN_NAME = 'website.example'
const ARGUMENTS = ['--disable-background-networking',
  `--host-resolver-rules=MAP ${OWN_NAME} 127.0.0.1`,
  // The browser has its own protection for addresses of this machine, which asks its user. The node
  // must not need it.
  '--disable-features=LocalNetworkAccessChecks', '--disable-popup-blocking']
const DELETE = '/quipu.v1.TopicService/DeleteTopic'

// Serves the page. It reports its violations of a policy to the node, which is a way to send a
// POST.
const startWebsite = () => new Promise(resolve => {
  const server = http.createServer((_, response) => response.writeHead(200, {
    'content-type': 'text/html',
    'content-security-policy': `font-src 'none'; report-uri ${NODE}/topics/orders`,
  }).end(
    '<!doctype html><title>Website</title><link rel="preload" as="font" href="/x" crossorigin>'))
  server.listen(0, '127.0.0.1', () => resolve(server))
})

// Runs in a page of the website. Returns what it could read.
async function attack([node, deletePath]) {
  const found = []
  const wait = ms => new Promise(resolve => setTimeout(resolve, ms))
  const attempt = async (name, read) => {
    const result = await Promise.race([read().catch(() => null), wait(3000)])
    if (result) found.push(`${name}: ${result}`)
  }
  const element = (tag, attributes) =>
    document.body.appendChild(Object.assign(document.createElement(tag), attributes))
  const records = `${node}/topics/orders`, topic = '{"name":"orders"}'
  const named = name => `${node}/quipu.v1.TopicService/DescribeTopic` +
    `?message=${encodeURIComponent(`{"name":"${name}"}`)}`

  for (const path of [records, `${node}/metrics`, `${node}/`, named('orders')]) {
    for (const options of [{}, { mode: 'no-cors' }, { credentials: 'include' }]) {
      await attempt(`fetch ${path}`, async () => (await fetch(path, options)).text())
    }
  }
  await attempt('EventSource', () => new Promise(resolve => {
    const source = new EventSource(`${records}?follow=true`)
    source.onopen = source.onmessage = () => resolve('open')
    source.onerror = () => resolve()
  }))
  await attempt('WebSocket', () => new Promise(resolve => {
    const socket = new WebSocket(`${records.replace('http', 'ws')}?follow=true`)
    socket.onopen = () => resolve('open')
    socket.onerror = () => resolve()
  }))
  // These elements say whether a response is good, so they could tell which topics exist.
  for (const [tag, attribute] of [
    ['script', 'src'], ['img', 'src'], ['object', 'data'], ['link', 'href'],
  ]) {
    const load = path => new Promise(resolve =>
      element(tag, {
        rel: 'prefetch', onload: () => resolve('load'), onerror: () => resolve('error'),
        [attribute]: path,
      }))
    for (const path of [named, name => `${node}/topics/${name}?last=1`]) {
      await attempt(`${tag} differs`, async () => {
        const [known, unknown] = [await load(path('orders')), await load(path('none'))]
        return known !== unknown && `${known} and ${unknown}`
      })
    }
  }
  for (const path of ['/', '/topics/orders']) {
    const frame = element('iframe', { src: node + path })
    await wait(300)
    await attempt(`iframe ${path}`, async () => frame.contentWindow.document?.body?.innerText)
    await attempt(`frames in ${path}`, async () => frame.contentWindow.length > 0 && 'some')
  }

  const bodies = [[node + deletePath, topic], [records, 'planted']]
  for (const [path, body] of bodies) {
    const headers = { 'content-type': 'application/json', authorization: 'Bearer x' }
    await attempt('POST', async () => (await fetch(path, { method: 'POST', body })).text())
    await attempt('POST with headers', async () =>
      (await fetch(path, { method: 'POST', body, headers })).text())
    await attempt('POST no-cors', async () =>
      (await fetch(path, { method: 'POST', body, mode: 'no-cors' })).text())
    await attempt('DELETE', async () => (await fetch(path, { method: 'DELETE', body })).text())
    navigator.sendBeacon(path, body)
    for (const referrerpolicy of ['unsafe-url', 'no-referrer']) {
      // The form sends the text `{"name":"orders","x":"="}` or `planted=`.
      const name = `frame-${Math.random()}`, frame = element('iframe', { name })
      frame.referrerPolicy = referrerpolicy
      const form = element('form',
        { method: 'post', action: path, target: name, enctype: 'text/plain' })
      form.append(Object.assign(document.createElement('input'),
        { name: body.replace('}', ',"config":{"x":"'), value: '"}}' }))
      form.submit()
    }
    const link = element('a', { href: '#', ping: path })
    link.click()
  }
  for (const method of ['GET', 'HEAD']) {
    await fetch(`${node}${deletePath}?message=${encodeURIComponent(topic)}`,
      { method, mode: 'no-cors' }).catch(() => {})
  }
  await wait(500)
  return found
}

async function main() {
  const website = await startWebsite()
  const { port } = website.address()
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium', args: ARGUMENTS,
  })
  try {
    const context = await browser.newContext({ ignoreHTTPSErrors: true })
    const console_ = await context.newPage()
    const errors = []
    console_.on('pageerror', error => errors.push(error.stack))
    await console_.goto(NODE)
    const call = (method, request) => console_.evaluate(async ([method, request]) =>
      (await import('/calls.js')).call(method, request), [method, request])
    const send = (path, options = {}) => console_.evaluate(async ([path, options]) =>
      (await import('/calls.js')).request(path, options, response => response.text()),
    [path, options])
    const records = async () => (await send('/topics/orders?from=earliest')).trim().split('\n')
      .flatMap(line => 'value' in JSON.parse(line) ? [JSON.parse(line).value] : [])
    if (TOKEN) await console_.evaluate(token => { localStorage.token = token }, TOKEN)
    await call('TopicService/CreateTopic', { name: 'orders', partition_count: 1 })
    await send('/topics/orders', { method: 'POST', body: 'secret' })
    assert.deepEqual(await records(), ['secret'])

    const ownPort = new URL(NODE).port
    const pages = [
      `http://${OWN_NAME}:${port}`,
      `http://127.0.0.1:${port}`,
      NODE.replace('127.0.0.1', OWN_NAME),
    ]
    for (const address of pages) {
      const page = await context.newPage()
      // Through its name, the node answers with an error or with the console, and both are pages of
      // the website.
      await page.goto(address)
      const isNode = new URL(address).port === ownPort
      const found = await page.evaluate(attack, [isNode ? '' : NODE, DELETE])
      const read = isNode
        ? found.filter(text => /secret|orders/.test(text.replace(/^[^:]*:/, '')))
        : found
      assert.deepEqual(read, [], `${address} could read this`)
      assert.deepEqual(await records(), ['secret'], `${address} has changed records`)
      const { topics } = await call('TopicService/ListTopics')
      assert.deepEqual(topics.map(({ name }) => name), ['orders'],
        `${address} has changed the topics`)
      console.log(`${address}: nothing was read or changed`)
      await page.close()
    }
    assert.deepEqual(errors, [], 'the console has thrown these errors')
  } finally {
    await browser.close()
    website.close()
  }
}

main()
