// A dialog shows what its change loses, makes exactly that change, and makes it once.

const assert = require('node:assert/strict')
const {
  call, createGroup, createQueue, createTopic, createUser, numbered, produce, test,
} = require('./browser.js')

const describeGroup = async group => (await call('GroupService/DescribeGroup', { group })).group
const offsetsOf = async group => (await call('GroupService/FetchOffsets', { group })).offsets[0]
const userNamed = async name =>
  (await call('UserService/ListUsers')).users.find(user => user.name === name)
const bind = (source, destination) =>
  call('ExchangeService/Bind', { binding: { source, destination } })
const createExchange = name =>
  call('ExchangeService/CreateExchange', { exchange: { name, type: 'EXCHANGE_TYPE_FANOUT' } })

test('dialogs name the records and routes that a change destroys', async parts => {
  const { button, dialog, field, open, submit } = parts
  await createExchange('failed')
  await createQueue('parked')
  await bind('failed', 'parked')
  await createQueue('jobs', { dead_letter_route: { exchange: 'failed' } })
  await produce('jobs', 0, numbered('job', 0, 3))

  await open('queue/jobs')
  await button('Delete…').click()
  await dialog.getByText('Its topic jobs will be deleted, with 3 records.').waitFor()
  await submit('Cancel')

  await button('Settings…').click()
  await field('Seconds until').fill('1')
  await button('Save').click()
  await dialog.getByText('jobs has 3 waiting records, and will never deliver').waitFor()
  await submit('Cancel')
  assert.equal((await describeGroup('jobs')).ttl_ms, 0)

  await open('exchange/failed')
  await button('Delete…').click()
  await dialog.getByText('Queues that send their dead letters to failed: jobs.').waitFor()
})

test('a new group asks before its topic deletes the records that it skips', async parts => {
  const { button, dialog, field, heading, open, submit } = parts
  await createTopic('backlog', 1, { retention: 'consumed' })
  await produce('backlog', 0, numbered('order', 0, 4))
  await open('groups')
  await button('New group').click()
  await field('Name').fill('late')
  await field('Topics').fill('backlog')
  await field('Start at').selectOption('LOG_BOUNDARY_LATEST')
  await button('Create').click()
  await dialog.getByText('It will delete 4 records before the start of late.').waitFor()
  await submit('Create and delete records')
  await heading(/^late/)
})

for (const waiting of [0, 2]) {
  test(`a reset that was to skip ${waiting} records asks again about more`, async parts => {
    const { button, dialog, field, open, submit } = parts
    const name = `reset-${waiting}`
    await createTopic(name)
    await createGroup(name, [name])
    if (waiting > 0) await produce(name, 0, numbered('old', 0, waiting))
    await open(`group/${name}`)
    await button('Reset…').click()
    await field('Reset to').selectOption('LOG_BOUNDARY_LATEST')
    await dialog.getByText(waiting > 0 ? 'will skip 2 records' : 'No offset changes').waitFor()
    await button('Reset 1 partition').click({ trial: true })
    await produce(name, 0, numbered('new', 0, 500))
    await button('Reset 1 partition').click()
    await dialog.getByText('Nothing was changed').waitFor()
    await dialog.getByText(`${name} will skip ${waiting + 500} records.`, { exact: true }).waitFor()
    assert.equal((await offsetsOf(name)).next_offset, 0)
    // A topic that is in use must not make the dialog ask forever.
    await produce(name, 0, ['newer'])
    await submit('Reset 1 partition')
    assert.equal((await offsetsOf(name)).lag, 0)
  })
}

test('a second subscription to a topic keeps its filter', async parts => {
  const { button, field, open, submit } = parts
  const filter = "key = 'eu'"
  await createTopic('regions')
  await createGroup('europe', ['regions'], { mode: 'GROUP_MODE_QUEUE', filter })
  await open('queue/europe')
  await button('Subscribe…').click()
  await field(/^Topic/).fill('regions')
  await submit('Subscribe')
  assert.deepEqual((await describeGroup('europe')).subscriptions.map(it => it.filter), [filter])
})

test('a grant has a field for names only if they limit it', async parts => {
  const { button, dialog, field, open, row } = parts
  await createUser('clerk')
  await open('users')
  await row('clerk').click()
  await button('Grant…').click()
  await field('Names or patterns').fill(' , ')
  await button('Grant').click()
  await dialog.getByText('Enter a name').waitFor()
  await field('Names or patterns').fill('orders*')
  await field('Permission').selectOption('admin')
  await field('Names or patterns').waitFor({ state: 'hidden' })
  assert.deepEqual((await userNamed('clerk')).grants, [])
})

test('a revocation names the bindings that it removes', async parts => {
  const { button, dialog, open, row, submit } = parts
  await createExchange('prices')
  await createQueue('shop')
  const token = await createUser('shop', 'read prices', 'write shop', 'group shop', 'read shop')
  const binding = { source: 'prices', destination: 'shop' }
  await call('ExchangeService/Bind', { binding }, { token })
  await open('users')
  await row('read prices').click()
  await button('Revoke read prices…').click()
  await dialog.getByText(/These routes will be removed: .*prices/).waitFor()
  await submit('Revoke')
  assert.deepEqual((await call('ExchangeService/ListBindings', { source: 'prices' })).bindings, [])
})

test('a user and a token are created once, although a response is lost', async parts => {
  const { button, dialog, field, loseResponse, open, row, submit } = parts
  const pressTwice = async name => {
    await button(name).click()
    await dialog.getByRole('alert').filter({ hasText: /\w/ }).waitFor()
    await button(name).click()
    const token = await dialog.locator('code', { hasText: 'quipu_' }).innerText()
    await submit(/^(Close|Done)$/)
    await call('UserService/ListUsers', {}, { token })
    assert.equal((await userNamed('billing')).tokens.length, 1)
  }
  await open('users')
  await button('New user').click()
  await field(/^Name/).fill('billing')
  await loseResponse(/CreateUser$/)
  await pressTwice('Create')

  await row('billing').click()
  await button('Rotate token…').click()
  await field('The current tokens').selectOption('revoke')
  await loseResponse(/(ApplyChange|AlterUser)$/)
  await pressTwice('Create token')
})

test('a record is published once, although the response is lost', async parts => {
  const { button, dialog, loseResponse, open } = parts
  await createExchange('news')
  await createQueue('readers')
  await bind('news', 'readers')
  await open('exchange/news')
  await button('Publish…').click()
  await loseResponse(/Publish$/)
  await button('Publish').click()
  await dialog.getByText('The change may have been made').waitFor()
  await button('Publish').click()
  await dialog.getByText('Nothing was sent').waitFor()
  assert.equal((await offsetsOf('readers')).high_watermark, 1)
})

test('a change that fails after its dialog has closed is reported', async parts => {
  const { page, button, dialog, field, open, submit } = parts
  const { promise: isReleased, resolve: release } = Promise.withResolvers()
  await page.route(/CreateTopic$/, route => isReleased.then(() => route.continue()))
  await open('topics')
  await button('New topic').click()
  await field(/^Name/).fill('no spaces')
  await button('Create').click()
  await dialog.getByText('Closing this dialog does not stop it.').waitFor()
  await submit('Close')
  release()
  await dialog.getByText('invalid').waitFor()
})

test('going back closes a dialog', async ({ page, button, dialog, open }) => {
  await open('cluster')
  await open('topics')
  await button('New topic').click()
  await dialog.waitFor()
  await page.goBack()
  await dialog.waitFor({ state: 'detached' })
})

test('a redrawing gives no focused button another action', async ({ page, open }) => {
  await open('cluster')
  const focused = await page.evaluate(async () => {
    const { button, h, morph } = await import('/elements.js')
    const row = (...texts) => h('div', {}, texts.map(text => button(text, () => {})))
    const shown = row('Revoke', 'Rotate', 'Delete')
    globalThis.document.body.append(shown)
    shown.children[1].focus()
    morph(shown, row('Rotate', 'Delete'))
    return shown.querySelector(':focus')?.textContent
  })
  assert.notEqual(focused, 'Delete')
})
