// The page: draws the screen for the address every two seconds, and says when it cannot.
//
// The questions to the node run side by side, so that a slow screen delays neither the verdict nor
// the notice that the node is silent.

import { identify, may, user } from './access.js'
import { address, placeOf } from './address.js'
import { call, hasCode, isTemporary, messageOf } from './calls.js'
import { clients } from './clients.js'
import { cluster, headline } from './cluster.js'
import { h, morph, time, withCommands } from './elements.js'
import { exchange, exchanges } from './exchanges.js'
import { REQUIRED, header, navigation } from './frame.js'
import { group, groups, queues } from './groups.js'
import { links } from './links.js'
import { isSignedIn, signIn } from './login.js'
import { measure } from './metrics.js'
import { page } from './page.js'
import { standby } from './standby.js'
import { capitalized } from './text.js'
import { topic } from './topic.js'
import { topics } from './topics.js'
import { trace } from './trace.js'
import { users } from './users.js'
import { diagnose, verdict } from './verdict.js'

const REFRESH_MS = 2000
// DescribeCluster waits for no other node, so this is a long time for it.
const SILENT_MS = 3000
// A screen that is older than this says so.
const STALE_MS = 8000
// The previous screen stays for this time, so that a quick change does not flicker.
const LOADING_MS = 300
const IDENTIFY_MS = 10_000
/** @type {Record<string, (...names: any[]) => Promise<unknown>>} */
const SCREENS = {
  cluster, topics, topic, trace, groups, group, queues, queue: group, exchanges, exchange, clients,
  standby, links, users,
}

/**
 * The screen that the page shows: its address, the time of its data, and the error of a later
 * drawing.
 * @type {{hash: string, readMs: number, error?: string} | null}
 */
let shown = null
// The numbers of the last drawing that has started, and of the last one that has ended.
let started = 0
let ended = 0
// The address and the permissions with which the node has refused a screen. Repeated calls would
// fill the audit log with refusals.
let refused = ''
let isSigningIn = false
let identifiedMs = 0
let timer = 0

/**
 * Returns a function that runs a task, or else joins the run that is in progress.
 * @param {() => Promise<unknown>} task
 */
function single(task) {
  /** @type {Promise<unknown> | null} */
  let running = null
  return () => running ??= task().finally(() => { running = null })
}

function currentScreen() {
  const { screen, names } = address()
  return { screen: Object.hasOwn(SCREENS, screen) ? screen : 'cluster', names }
}

/** @param {string} message */
const failure = message => h('div.note.bad', { role: 'alert' }, withCommands(message))

async function currentContent() {
  // Without a majority of the nodes, the user may stay unknown. The screens must work even then.
  if (!user.grants && page.cluster.metadata_leader_id) await updateUser()
  const { screen, names } = currentScreen()
  const required = REQUIRED[screen]
  if (required && !may(required)) {
    return [h('h1', {}, capitalized(screen)),
      h('p.dim', {}, withCommands(`This page needs the permission \`--${required}\`.`))]
  }
  return SCREENS[screen]?.(...names)
}

async function draw() {
  const { hash } = location
  const attempt = () => JSON.stringify([hash, user.grants])
  if (!page.cluster || isSigningIn || attempt() === refused) return
  const number = ++started, readMs = Date.now()
  let content, error
  try {
    // An address like `#orders/0@500` is short for that of the record.
    const { screen, names } = address()
    const place = placeOf([screen, ...names].join('/'))
    if (place) return location.replace(place)
    content = await currentContent()
  } catch (thrown) {
    error = thrown
  }
  // Meanwhile, the user may have gone to another screen, or a later drawing may have ended.
  if (hash !== location.hash || number < ended || isSigningIn) return
  ended = number
  if (hasCode(error, 'unauthenticated')) return askForLogin(messageOf(error))
  refused = hasCode(error, 'permission_denied') ? attempt() : ''
  if (!error) {
    shown = { hash, readMs }
    show(hash, content)
  } else if (isTemporary(error) && shown?.hash === hash) {
    shown.error = messageOf(error)
    drawFrame()
  } else {
    shown = null
    show(hash, failure(messageOf(error)))
  }
}
page.draw = draw

/**
 * The fields of one screen must not keep what was typed on another one, so each has its own key.
 * @type {(key: string | undefined, content: unknown) => void}
 */
function show(key, content) {
  const isStandby = page.cluster?.is_standby && currentScreen().screen !== 'standby'
  const note = isStandby && h('div.note', {},
    'This cluster is a standby. It shows what it has copied, and refuses changes.')
  morph(document.querySelector('main'),
    h('main', { 'data-key': key }, [note, content].flat(Infinity).filter(Boolean)))
  drawFrame()
}

function showLoading() {
  const isCurrent = document.querySelector('main')?.dataset.key === location.hash
  if (isCurrent || isSigningIn) return
  shown = null
  show(undefined, h('p.dim', { role: 'status' }, 'Loading…'))
}

/** Returns the reason why the page may be outdated, or the empty text. */
function delay() {
  if (isSigningIn) return ''
  const isSlow = shown && Date.now() - shown.readMs > STALE_MS
  return page.silence || shown?.error || (isSlow ? 'The cluster is slow to answer.' : '')
}

function drawFrame() {
  const { screen, names } = currentScreen()
  const reason = delay()
  document.title = `${names[0] ?? capitalized(screen)} · Quipu`
  document.body.classList.toggle('stale', Boolean(reason && shown))
  morph(document.querySelector('header'), header())
  morph(document.querySelector('nav'), isSigningIn ? h('nav') : navigation(screen))
  // The verdict changes even while no screen can be drawn.
  document.querySelectorAll('h1.verdict').forEach(old => morph(old, headline()))
  morph(document.querySelector('aside'), h('aside', { role: 'status' }, reason && [
    h('b', {}, withCommands(capitalized(reason).replace(/\.?$/, '.'))),
    shown && [' The page shows the state of ', time(shown.readMs), '.'],
    ' It keeps trying.',
  ]))
}

/**
 * Stops all calls, which would be reported as those of a client that lacks a token.
 * @param {string} [refusal]
 */
function askForLogin(refusal) {
  isSigningIn = true
  page.cluster = null
  show('login', signIn(refusal))
}

const updateUser = single(async () => {
  await identify()
  identifiedMs = Date.now()
})

const updateVerdict = single(async () => {
  const before = verdict().summary
  await diagnose()
  drawFrame()
  if (verdict().summary !== before) draw()
})

const updateScreen = single(async () => {
  await measure(page.cluster.nodes)
  await draw()
})

const updateCluster = single(async () => {
  try {
    const described = await call('ClusterService/DescribeCluster', {}, { timeoutMs: SILENT_MS })
    if (isSigningIn) return
    page.cluster = described
    page.silence = ''
  } catch (error) {
    if (hasCode(error, 'unauthenticated')) return askForLogin(messageOf(error))
    page.silence = messageOf(error)
    return drawFrame()
  }
  // After a failure, the known permissions stay. A screen that lacks them reports the error.
  if (Date.now() - identifiedMs > IDENTIFY_MS) updateUser().catch(() => {})
  updateVerdict()
  updateScreen()
})

/** Repeats the questions to the node while somebody sees the page. */
function refresh() {
  clearTimeout(timer)
  if (document.hidden || isSigningIn) return
  timer = setTimeout(refresh, REFRESH_MS)
  // A tab that was hidden gets this time to catch up, before it is marked as stale.
  setTimeout(drawFrame, REFRESH_MS / 2)
  updateCluster()
}

addEventListener('hashchange', () => {
  page.picked = null
  refused = ''
  scrollTo(0, 0)
  setTimeout(showLoading, LOADING_MS)
  draw()
})
addEventListener('visibilitychange', refresh)
document.body.append(h('header'), h('nav'), h('aside'), h('main'))
// Nodes with TLS need a login.
if (location.protocol === 'https:' && !isSignedIn()) askForLogin()
setTimeout(showLoading, LOADING_MS)
refresh()
