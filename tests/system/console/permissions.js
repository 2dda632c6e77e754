// A user with few permissions sees useful pages, and only buttons that work. The console makes no
// call that the node refuses.

const assert = require('node:assert/strict')
const {
  NODE, call, createGroup, createQueue, createTopic, createUser, produce, test,
} = require('./browser.js')

const SCREENS = ['cluster', 'topics', 'groups', 'queues', 'exchanges', 'clients', 'standby',
  'links', 'users']
// For each user: the grants, the further screens, and the buttons of all screens.
const USERS = {
  watcher: {
    grants: ['monitor'],
    screens: ['topic/orders', 'topic/orders/settings', 'group/audit', 'queue/mails',
      'exchange/events'],
    buttons: [],
  },
  writer: {
    grants: ['write orders*', 'write events'],
    screens: ['topic/orders', 'topic/orders/settings', 'exchange/events'],
    buttons: ['New record', 'Publish…'],
  },
  operator: {
    grants: ['group mails'],
    screens: ['topic/mails', 'queue/mails'],
    buttons: ['Pause', 'Settings…'],
  },
}
// These change nothing, or belong to the dead letters, which have tests of their own.
const IGNORED = /^(Copy|Redrive|Drop)/

let prepared
async function prepare() {
  await createTopic('orders')
  await createGroup('audit', ['orders'])
  await createQueue('mails')
  await call('ExchangeService/CreateExchange', { exchange: { name: 'events' } })
  await call('ExchangeService/Bind', { binding: { source: 'events', destination: 'mails' } })
  await produce('mails', 0, ['hello'])
  const { deliveries } = await call('QueueService/Receive', { group: 'mails' })
  await call('QueueService/Nack', { receipts: [deliveries[0].receipt], dead_letter: true })
}

async function signIn(page, name, grants) {
  await (prepared ??= prepare())
  const token = await createUser(name, ...grants)
  await page.addInitScript(token => { localStorage.token = token }, token)
}

for (const [name, { grants, screens, buttons }] of Object.entries(USERS)) {
  test(`a user with ${grants.join(' and ')} is refused nothing`, async ({ page, open }) => {
    await signIn(page, name, grants)
    const offered = new Set()
    for (const screen of [...SCREENS, ...screens]) {
      await open(screen)
      await page.locator('main h1').waitFor()
      for (const text of await page.locator('main button').allInnerTexts()) offered.add(text)
    }
    assert.deepEqual([...offered].filter(text => !IGNORED.test(text)).sort(), buttons)
    assert.equal(await page.getByRole('link', { name: 'Clients' }).count(), 0)
    const { refused_calls } = await call('ClusterService/DescribeNode')
    assert.deepEqual(refused_calls.filter(({ client }) => client === name), [])
  }, { token: null })
}

test('a screen follows the permissions of its user', async ({ page, heading, open }) => {
  await signIn(page, 'newcomer', ['write other'])
  await page.clock.install()
  await page.goto(`${NODE}/#groups`)
  await page.getByText('None that you may see.').waitFor()
  await open('group/audit')
  await page.getByRole('alert').filter({ hasText: 'newcomer may not' }).waitFor()
  const grant = [{ permission: 'PERMISSION_GROUP', name: 'audit' }]
  await call('UserService/AlterUser', { name: 'newcomer', grant })
  await page.clock.fastForward(10_000)
  await heading(/^audit/)
  await page.getByRole('button', { name: 'Delete…' }).waitFor()
}, { token: null })
