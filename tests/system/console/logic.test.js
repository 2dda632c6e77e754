// The logic of the console's frame, without a browser.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { test } = require('node:test')

const load = name => require(`../../../src/web/console/${name}.js`)
const { matches, may, mayChange, maySee, user } = load('access')
const { call, isUncertain } = load('calls')
const { losesMore } = load('change')
const { SIZE, parseAmount, parseToken } = load('input')
const { addSample, rateOf, sumOf, trend } = load('metrics')
const { page } = load('page')
const { count, shellCommand } = load('text')
const { stateOfNodes, verdictOf } = load('verdict')

globalThis.localStorage = {}

test('a pattern selects the same names as a regular expression', () => {
  const words = (letters, length) => length === 0
    ? ['']
    : ['', ...words(letters, length - 1).flatMap(word => letters.map(letter => word + letter))]
  for (const pattern of words(['a', 'b', '*'], 5)) {
    const expression = new RegExp(`^${pattern.replaceAll('*', '.*')}$`)
    for (const name of words(['a', 'b'], 5)) {
      assert.equal(matches(pattern, name), expression.test(name), `${pattern} ${name}`)
    }
  }
})

test('permissions follow the rules of the nodes', () => {
  user.grants = [['MANAGE', 'orders*'], ['GROUP', '*']]
    .map(([permission, name]) => ({ permission: `PERMISSION_${permission}`, name }))
  assert.ok(may('manage', 'orders-eu') && may('create', 'orders') && may('manage'))
  assert.ok(!may('manage', 'payments') && !may('read', 'orders') && !may('monitor'))
  assert.ok(may('group', 'billing') && !may('group', 'link.1234'))
  user.grants.pop()
  assert.ok(maySee({ name: 'orders', topics: ['orders'] }))
  assert.ok(!maySee({ name: 'billing', topics: ['orders'] }))
  page.cluster = { is_standby: true }
  assert.ok(!mayChange('manage', 'orders'))
})

test('a call ends although the node never answers', async ({ mock }) => {
  mock.timers.enable({ apis: ['setTimeout'] })
  mock.method(globalThis, 'fetch', (_, { signal }) =>
    new Promise((_, reject) => signal.addEventListener('abort', () => reject(signal.reason))))
  const calling = call('TopicService/ListTopics')
  mock.timers.tick(15_000)
  await assert.rejects(calling, error => error.code === 'no_response' && isUncertain(error))
})

test('the error page of a proxy is a temporary failure', async ({ mock }) => {
  mock.method(globalThis, 'fetch', async () => new Response('<h1>Sorry</h1>', { status: 502 }))
  await assert.rejects(call('TopicService/ListTopics'), { code: 'unavailable', message: /502/ })
})

test('only a recent diagnosis of the present nodes is healthy', () => {
  const cluster = { nodes: [{ alive: true }, { alive: true }], offline_partitions: 0 }
  const diagnosis = { found: { ok: true }, nodes: stateOfNodes(cluster), askedMs: 0 }
  const kind = (changes, state = {}, nowMs = 1000) =>
    verdictOf({ ...diagnosis, ...changes }, { cluster, silence: '', ...state }, nowMs).kind
  assert.equal(kind({}), 'ok')
  assert.equal(kind({ found: { ok: false } }), 'bad')
  assert.equal(kind({ found: undefined, error: 'no leader' }), 'unknown')
  assert.equal(kind({}, {}, 60_000), 'unknown')
  assert.equal(kind({}, { silence: 'This node does not answer.' }), 'unknown')
  assert.equal(kind({}, { cluster: { ...cluster, offline_partitions: 1 } }), 'unknown')
})

test('a plan loses more if a count has grown or become unknown', () => {
  const records = (count, id = '1') => ({ kind: 'LOSS_KIND_RECORDS', object: 't', id, count })
  assert.ok(!losesMore([records(5)], [records(5)]) && !losesMore([records(9)], [records()]))
  assert.ok(!losesMore([], [records(5)]))
  assert.ok(losesMore([records(6)], [records(5)]) && losesMore([records()], [records(5)]))
  assert.ok(losesMore([records(1)], []) && losesMore([records(5, '2')], [records(5)]))
})

test('a missing metric is not a value of 0', () => {
  const lag = value => `lag{group="new"} ${value}\n`
  const lagTrend = () => trend('lag', { group: 'new' })
  assert.equal(count(sumOf('lag')), '–')
  addSample(0, [[1, ''], [2, '']])
  assert.equal(rateOf('lag'), undefined)
  addSample(10_000, [[1, lag(4000)], [2, '']])
  assert.equal(lagTrend(), undefined)
  addSample(20_000, [[1, lag(4000)], [2, lag(1000)]])
  assert.equal(lagTrend(), undefined)
  addSample(30_000, [[1, lag(4050)], [2, lag(1000)]])
  assert.equal(lagTrend(), 5)
  addSample(40_000, [[1, lag(4050)]])
  assert.equal(lagTrend(), undefined)
  assert.equal(sumOf('lag', {}, 2), undefined)
})

test('a shell reads each word of a command as it was meant', () => {
  for (const word of ['a b', "it's", '$HOME `id`', '*', '"', 'a\nb', '~', '#1', 'a;b', '\u202e']) {
    const command = shellCommand("printf '%s|'", [word], { '--filter': word })
    assert.equal(`${execFileSync('bash', ['-c', command])}`, `${word}|--filter|${word}|`)
  }
  assert.equal(shellCommand('quipu', ['-a'], { '--key': '-1' }), 'quipu --key=-1 -- -a')
})

test('pasted text is read as its author meant it', () => {
  for (const text of [' abc\n', '"abc"', '“abc”', "'Bearer abc'"]) {
    assert.equal(parseToken(text), 'abc')
  }
  assert.throws(() => parseToken('ab…'))
  assert.equal(parseAmount('500kB', SIZE), 500_000)
})
