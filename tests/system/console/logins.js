// Signs in with each kind of login. All are those of the user `shop`, who may use the topic
// `orders`. ISSUER is the address of the issuer, and FILES the directory with the certificates.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const fs = require('node:fs')
const http = require('node:http')
const https = require('node:https')
const { HOST, NODE, TOKEN, call, partsOf, test } = require('./browser.js')

const { CA, FILES, ISSUER } = process.env
const SIGNED_OUT = { token: null }

const issued = async path => (await (await fetch(`${ISSUER}/${path}`)).json()).access_token

async function signIn(page, token) {
  await page.getByLabel('Your token').fill(token)
  await partsOf(page).button('Sign in').click()
}

// Checks that the page knows its user, whose name the login does not contain.
async function expectShop(page) {
  const { button, row } = partsOf(page)
  await row('orders').waitFor()
  await page.getByTitle('Your user').filter({ hasText: 'shop' }).waitFor()
  assert.equal(await button('New topic').count(), 0)
}

const withCertificate = name => ({ ...SIGNED_OUT, clientCertificates: [
  { origin: NODE, certPath: `${FILES}/${name}.crt`, keyPath: `${FILES}/${name}.key` },
] })

test('a pasted token signs in, and signing out applies to all tabs', async parts => {
  const { page, button, heading } = parts
  await page.goto(`${NODE}/#topics`)
  await signIn(page, `${TOKEN}…`)
  assert.match(await page.getByLabel('Your token').evaluate(it => it.validationMessage), /no token/)
  await signIn(page, ` “${TOKEN}” `)
  await button('New topic').waitFor()

  const other = await page.context().newPage()
  await other.goto(NODE)
  await partsOf(other).button('Sign out').waitFor()
  await button('Sign out').click()
  await heading('Sign in')
  await partsOf(other).heading('Sign in')
  assert.equal(await page.evaluate(() => localStorage.length), 0)
}, SIGNED_OUT)

test('a token of OpenID Connect signs in until it is revoked', async ({ page, heading }) => {
  await page.goto(`${NODE}/#topics`)
  await signIn(page, await issued('token'))
  await expectShop(page)
  const revoke_identities = ['oidc:shop@example.org']
  await call('UserService/AlterUser', { name: 'shop', revoke_identities })
  await heading('Sign in')
  await page.getByRole('alert').filter({ hasText: 'shop@example.org' }).waitFor()
  await call('UserService/AlterUser', { name: 'shop', add_identities: revoke_identities })
}, SIGNED_OUT)

test('a client certificate signs in', async ({ page }) => {
  await page.goto(`${NODE}/#topics`)
  await signIn(page, '')
  await expectShop(page)
}, withCertificate('shop'))

test('a client certificate without a user is refused', async ({ page }) => {
  await page.goto(`${NODE}/#topics`)
  await signIn(page, '')
  await page.getByRole('alert').filter({ hasText: 'stranger' }).waitFor()
}, withCertificate('stranger'))

test('a proxy without TLS adds the token, and Copy works there', async parts => {
  const { page, button, row } = parts
  const authorization = `Bearer ${await issued('token')}`
  // The node's certificate is not for the name that the browser uses.
  const tls = { ca: fs.readFileSync(CA), checkServerIdentity: () => undefined }
  const proxy = http.createServer((request, response) => {
    const headers = { ...request.headers, authorization }
    const options = { ...tls, method: request.method, headers }
    request.pipe(https.request(NODE + request.url, options, answer =>
      answer.pipe(response.writeHead(answer.statusCode, answer.headers))))
      .on('error', () => response.destroy())
  }).listen(0, '127.0.0.1').unref()
  await once(proxy, 'listening')
  await page.goto(`http://${HOST}:${proxy.address().port}/#topics`)
  await expectShop(page)

  assert.equal(await page.evaluate(() => navigator.clipboard), undefined)
  await button('Copy').click()
  await page.getByLabel('Find a name').press('Control+V')
  await row('orders').waitFor({ state: 'detached' })
  assert.equal(await page.getByLabel('Find a name').inputValue(), 'quipu topic list')
}, SIGNED_OUT)
